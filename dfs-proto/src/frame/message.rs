//! Decodes MessagePack messages with little generated code.
//!
//! `rmp_serde` offers every kind of value to every type, which compiles a large function for each struct, field name and
//! collection. That made up most of this crate's code. This deserializer reads the kind of value that the type asks for, and
//! passes types that take any value to `rmp_serde`.

use rmp::Marker;
use rmp::decode::{read_array_len, read_bin_len, read_bool, read_int, read_map_len, read_str_len};
use rmp_serde::decode::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// The deepest nesting of a message. It keeps a peer from overflowing the stack.
const DEPTH_MAX: usize = 32;

/// Decodes a MessagePack message from a peer. Structs must be maps, as `rmp_serde::to_vec_named` writes them.
pub fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    T::deserialize(&mut Input { rest: bytes, depth_left: DEPTH_MAX })
}

struct Input<'de> {
    rest: &'de [u8],
    depth_left: usize,
}

impl<'de> Input<'de> {
    fn peek(&self) -> Option<Marker> {
        self.rest.first().copied().map(Marker::from_u8)
    }

    fn take(&mut self, len: u32) -> Result<&'de [u8], Error> {
        self.rest.split_off(..len as usize).ok_or(Error::LengthMismatch(len))
    }

    fn unsigned(&mut self) -> Result<u64, Error> {
        Ok(read_int(&mut self.rest)?)
    }

    fn signed(&mut self) -> Result<i64, Error> {
        Ok(read_int(&mut self.rest)?)
    }

    fn text(&mut self) -> Result<&'de str, Error> {
        let len = read_str_len(&mut self.rest)?;
        Ok(str::from_utf8(self.take(len)?)?)
    }

    fn open(&mut self, left: u32) -> Result<Items<'_, 'de>, Error> {
        self.depth_left = self.depth_left.checked_sub(1).ok_or(Error::DepthLimitExceeded)?;
        Ok(Items { input: self, left })
    }

    fn array(&mut self) -> Result<Items<'_, 'de>, Error> {
        let len = read_array_len(&mut self.rest)?;
        self.open(len)
    }

    fn map(&mut self) -> Result<Items<'_, 'de>, Error> {
        let len = read_map_len(&mut self.rest)?;
        self.open(len)
    }

    /// Returns the library's deserializer for the next value.
    fn library(&mut self) -> rmp_serde::Deserializer<rmp_serde::decode::ReadReader<&mut &'de [u8]>> {
        let mut from = rmp_serde::Deserializer::new(&mut self.rest);
        from.set_max_depth(self.depth_left + 1);
        from
    }
}

/// Defines methods of [`Deserializer`] that have the same body.
macro_rules! methods {
    ($($name:ident($($unused:ty),*))+ => |$input:ident, $visitor:ident| $body:expr) => {$(
        fn $name<V: Visitor<'de>>(self, $(_: $unused,)* $visitor: V) -> Result<V::Value, Error> {
            let $input = self;
            $body
        }
    )+};
}

type Name = &'static str;

impl<'de> Deserializer<'de> for &mut Input<'de> {
    type Error = Error;

    methods!(deserialize_bool() => |input, visitor| visitor.visit_bool(read_bool(&mut input.rest)?));
    methods!(deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64()
        => |input, visitor| visitor.visit_u64(input.unsigned()?));
    methods!(deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64()
        => |input, visitor| visitor.visit_i64(input.signed()?));
    methods!(deserialize_char() deserialize_str() deserialize_string() deserialize_identifier()
        => |input, visitor| visitor.visit_borrowed_str(input.text()?));
    methods!(deserialize_newtype_struct(Name) => |input, visitor| visitor.visit_newtype_struct(input));
    methods!(deserialize_seq() deserialize_tuple(usize) deserialize_tuple_struct(Name, usize) => |input, visitor| {
        let mut items = input.array()?;
        let value = visitor.visit_seq(&mut items)?;
        items.close().map(|()| value)
    });
    methods!(deserialize_map() deserialize_struct(Name, &'static [Name]) => |input, visitor| {
        let mut items = input.map()?;
        let value = visitor.visit_map(&mut items)?;
        items.close().map(|()| value)
    });
    methods!(deserialize_bytes() deserialize_byte_buf() => |input, visitor| {
        if !matches!(input.peek(), Some(Marker::Bin8 | Marker::Bin16 | Marker::Bin32)) {
            return input.library().deserialize_bytes(visitor);
        }
        let len = read_bin_len(&mut input.rest)?;
        visitor.visit_borrowed_bytes(input.take(len)?)
    });
    methods!(deserialize_option() => |input, visitor| {
        if input.peek() != Some(Marker::Null) {
            return visitor.visit_some(input);
        }
        input.take(1)?;
        visitor.visit_none()
    });
    // A variant is its name, or a map from its name to its contents.
    methods!(deserialize_enum(Name, &'static [Name]) => |input, visitor| {
        let has_contents = input.peek() == Some(Marker::FixMap(1));
        let mut variant = if has_contents { input.map()? } else { input.open(0)? };
        let value = visitor.visit_enum(&mut variant)?;
        variant.close().map(|()| value)
    });
    methods!(deserialize_u128() => |input, visitor| input.library().deserialize_u128(visitor));
    methods!(deserialize_i128() => |input, visitor| input.library().deserialize_i128(visitor));
    methods!(deserialize_unit_struct(Name) => |input, visitor| input.library().deserialize_unit_struct("", visitor));
    methods!(deserialize_f32() deserialize_f64() deserialize_unit() deserialize_any() deserialize_ignored_any()
        => |input, visitor| input.library().deserialize_any(visitor));

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The rest of an array, of a map or of an enum's variant.
struct Items<'a, 'de> {
    input: &'a mut Input<'de>,
    left: u32,
}

impl<'de> Items<'_, 'de> {
    fn close(self) -> Result<(), Error> {
        self.input.depth_left += 1;
        if self.left == 0 { Ok(()) } else { Err(Error::LengthMismatch(self.left)) }
    }

    /// Returns the input of the next item, if there is one.
    fn advance(&mut self) -> Option<&mut Input<'de>> {
        self.left = self.left.checked_sub(1)?;
        Some(self.input)
    }

    fn contents(&mut self) -> Result<&mut Input<'de>, Error> {
        self.advance().ok_or(Error::LengthMismatch(0))
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let Some(input) = self.advance() else { return Ok(None) };
        Ok(Some(seed.deserialize(input)?))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.input.rest.len().min(self.left as usize))
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.input)
    }
}

impl<'de> EnumAccess<'de> for &mut Items<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self.input)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Items<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.advance().map_or(Ok(()), serde::Deserialize::deserialize)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.contents()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.contents()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &'static [Name], visitor: V) -> Result<V::Value, Error> {
        self.contents()?.deserialize_map(visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};
    use serde_bytes::ByteBuf;

    use super::*;

    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    enum Shape {
        Unit,
        Newtype(Option<Box<Shape>>),
        Tuple(i8, u64),
        Struct { text: String, wide: u128, real: f64, nothing: (), results: Vec<Result<bool, i64>> },
        Map(BTreeMap<u16, (ByteBuf, [u8; 2])>),
    }

    fn shapes() -> impl Strategy<Value = Shape> {
        let leaf = prop_oneof![
            Just(Shape::Unit),
            Just(Shape::Newtype(None)),
            any::<(i8, u64)>().prop_map(|(small, large)| Shape::Tuple(small, large)),
            (any::<(String, u128, Vec<Result<bool, i64>>)>(), -1e9..1e9).prop_map(
                |((text, wide, results), real)| Shape::Struct { text, wide, real, nothing: (), results }
            ),
            any::<(u16, Vec<u8>, [u8; 2])>()
                .prop_map(|(key, bytes, pair)| Shape::Map([(key, (ByteBuf::from(bytes), pair))].into())),
        ];
        leaf.prop_recursive(4, 8, 1, |inner| inner.prop_map(|it| Shape::Newtype(Some(Box::new(it)))))
    }

    proptest! {
        #[test]
        fn decodes_what_the_library_encodes_and_refuses_any_prefix(shape in shapes(), at: prop::sample::Index) {
            let bytes = rmp_serde::to_vec_named(&shape).unwrap();
            prop_assert_eq!(decode_message::<Shape>(&bytes).unwrap(), shape);
            prop_assert!(decode_message::<Shape>(&bytes[..at.index(bytes.len())]).is_err());
        }

        #[test]
        fn accepts_a_damaged_message_only_as_the_library_reads_it(shape in shapes(), at: prop::sample::Index, byte: u8) {
            let mut bytes = rmp_serde::to_vec_named(&shape).unwrap();
            *at.get_mut(&mut bytes) = byte;
            if let Ok(ours) = decode_message::<Shape>(&bytes) {
                // As text, because a NaN differs from itself.
                let theirs = rmp_serde::from_slice::<Shape>(&bytes).unwrap();
                prop_assert_eq!(format!("{ours:?}"), format!("{theirs:?}"));
            }
        }
    }

    #[test]
    fn nesting_is_bounded() {
        let decode = |depth| {
            let shape = (1..depth).fold(Shape::Unit, |inner, _| Shape::Newtype(Some(Box::new(inner))));
            decode_message::<Shape>(&rmp_serde::to_vec_named(&shape).unwrap())
        };
        assert!(decode(DEPTH_MAX).is_ok());
        assert!(matches!(decode(DEPTH_MAX + 1), Err(Error::DepthLimitExceeded)));
    }
}
