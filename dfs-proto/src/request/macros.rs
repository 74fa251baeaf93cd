//! The macros that generate `Op` and its per-operation rules from the table of operations.

/// Defines `Op`, its rows, and one enum for each rule that needs the request's body.
macro_rules! ops {
    ($(
        $(#[$doc:meta])* $name:ident = $code:literal:
        $route:ident $retry:ident $audit:ident $hold:ident $freeze:ident $export:ident $subject:ident
        $($caller:ident)|+;
    )*) => {
        /// An operation of the protocol. Numbers are never reused.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
        #[repr(u16)]
        pub enum Op {
            $($(#[$doc])* $name = $code,)*
        }

        impl Op {
            /// All operations.
            pub const ALL: &'static [Op] = &[$(Op::$name),*];

            /// Returns the operation's number on the wire.
            #[must_use]
            pub const fn code(self) -> u16 {
                self as u16
            }

            /// Returns the operation that has this number on the wire.
            #[must_use]
            pub fn from_code(code: u16) -> Option<Op> {
                match code {
                    $($code => Some(Op::$name),)*
                    _ => None,
                }
            }

            /// Returns the operation's description.
            #[must_use]
            pub const fn row(self) -> &'static Row {
                match self {
                    $(Op::$name => &Row {
                        route: Route::$route,
                        retry: Retry::$retry,
                        audit: Audit::$audit,
                        hold: Hold::$hold,
                        freeze: Freeze::$freeze,
                        export: Confine::$export,
                        subject: Subject::$subject,
                        callers: $($caller)|+,
                    },)*
                }
            }
        }

        subset!(CommandOp Command [] $($name $audit)*);
        subset!(DelayedOp Delay [] $($name $freeze)*);
        subset!(InodeOp Inodes [] $($name $export)*);
        subset!(PathOp Path [] $($name $export)*);
    };
}
pub(super) use ops;

/// Defines an enum of the operations whose column has the given value. Takes pairs of an operation and its value.
macro_rules! subset {
    ($set:ident Command [$($op:ident)*] $next:ident Command $($rest:tt)*) => {
        subset!($set Command [$($op)* $next] $($rest)*);
    };
    ($set:ident Delay [$($op:ident)*] $next:ident Delay $($rest:tt)*) => {
        subset!($set Delay [$($op)* $next] $($rest)*);
    };
    ($set:ident Inodes [$($op:ident)*] $next:ident Inodes $($rest:tt)*) => {
        subset!($set Inodes [$($op)* $next] $($rest)*);
    };
    ($set:ident Path [$($op:ident)*] $next:ident Path $($rest:tt)*) => {
        subset!($set Path [$($op)* $next] $($rest)*);
    };
    ($set:ident $value:ident [$($op:ident)*] $next:ident $other:ident $($rest:tt)*) => {
        subset!($set $value [$($op)*] $($rest)*);
    };
    ($set:ident $value:ident [$($op:ident)*]) => {
        #[doc = concat!("The operations whose row has the rule `", stringify!($value), "`.")]
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $set {
            $($op,)*
        }

        impl $set {
            /// Returns `None` if the rule does not apply to `op`.
            #[must_use]
            pub const fn of(op: Op) -> Option<$set> {
                match op {
                    $(Op::$op => Some($set::$op),)*
                    _ => None,
                }
            }
        }
    };
}
pub(super) use subset;
