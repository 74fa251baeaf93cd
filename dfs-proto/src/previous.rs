//! Everything that a rolling upgrade from the previous release, 0.5.0, needs. Each release empties this file.
//!
//! Peers of 0.5.0 have no [protocol level](crate::conn::LEVEL). They must still be sent the flags from which they learn the
//! features, and must be told apart from 0.4.0 and earlier, whose handshake looks the same.

use std::marker::PhantomData;

use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::conn::channel::{Channel, Failure};
use crate::conn::{PeerInfo, PeerSaid, Role, too_old};
use crate::frame::{Frame, Outgoing};
use crate::header::CallId;
use crate::protect::SnapshotKind;
use crate::request::Op;
use crate::status::Status;

/// A field that is sent as the number `N`, and ignored when it is received.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Number<const N: u8>;

impl<const N: u8> Serialize for Number<N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(N)
    }
}

/// A field that is sent as `B`, and ignored when it is received.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flag<const B: bool>;

impl<const B: bool> Serialize for Flag<B> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bool(B)
    }
}

/// A list of structs, in whose place a master of 0.5.0 sends a single one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(transparent)]
pub struct OneOrMany<T>(pub Vec<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for OneOrMany<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Either<T> {
            type Value = Vec<T>;

            fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.write_str("a struct or a list")
            }

            fn visit_map<A: MapAccess<'de>>(self, one: A) -> Result<Vec<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(one)).map(|one| vec![one])
            }

            fn visit_seq<A: SeqAccess<'de>>(self, many: A) -> Result<Vec<T>, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(many))
            }
        }

        deserializer.deserialize_any(Either(PhantomData)).map(OneOrMany)
    }
}

/// Fields of both handshake messages. Without the four feature bits, 0.5.0 finds no leader and makes no durable writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Handshake {
    protocol: Number<1>,
    features: Number<0b1111>,
}

/// A field of the requests that open and resume a session. Without it, a new leader of 0.5.0 waits longer for the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Client {
    cache_lease: Flag<true>,
}

/// Fields of the replies that open and resume a session. Without one, a client of 0.5.0 silently does without that feature.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Session {
    local_locks: Flag<true>,
    directory_leases: Flag<true>,
    format_11: Flag<true>,
    finalizes_written: Flag<true>,
    takes_reports: Flag<true>,
}

/// A field of a directory grant. A client of 0.5.0 cannot decode the grant without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Grant {
    may_grow: Flag<false>,
}

/// A field of a chunk server's registration. Without the three feature bits, a master of 0.5.0 does not compare its replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Registration {
    features: Number<0b111>,
}

/// The version of a peer that has no level, is not of 0.5.0 and does not name its version.
pub(crate) const UNNAMED: &str = "0.4.0 or earlier";
const VERSION: &str = "0.5.0";
const RECORD_VERSION: u8 = 17;

/// Returns whether a session may be that of a gateway of 0.5.0, which cannot read sealed records.
#[must_use]
pub fn is_gateway(session_name: &str, version: Option<&str>) -> bool {
    session_name.contains("dfs-gateway[") && version.is_none_or(|version| version == VERSION)
}

/// Returns whether a listener is of 0.5.0 and does not know the operation. It would close the connection instead of refusing the request.
#[must_use]
pub fn lacks(listener: &PeerInfo, op: Op) -> bool {
    matches!(op, Op::ReadHashes | Op::CountSnapshots)
        && matches!(&listener.said, PeerSaid::Welcome(welcome) if welcome.level.is_none())
}

/// Returns the kind to report to a tool of this version. One of 0.5.0 cannot decode a listing that has a monthly snapshot.
#[must_use]
pub fn snapshot_kind(kind: SnapshotKind, version: Option<&str>) -> SnapshotKind {
    let is_previous = version.is_none_or(|version| version == VERSION);
    if is_previous && kind == SnapshotKind::Monthly { SnapshotKind::Weekly } else { kind }
}

/// Returns whether a listener without a level is older than 0.5.0. It is sent an operation of 0.5.0 in place of HELLO, on a new
/// connection. Both refuse that, but only the older one calls it unknown.
pub(crate) async fn is_too_old(mut channel: Channel) -> Result<bool, Failure> {
    channel.send(Outgoing::new(Op::HashReplicas), CallId::default()).await?;
    Ok(channel.frame().await?.header.status == Status::UnknownOp)
}

/// The fields by which the first requests of a peer show its release.
#[derive(Deserialize)]
struct Signs {
    version: Option<String>,
    record_version: Option<u8>,
    status: Option<Box<Signs>>,
}

/// Returns why a request is refused, if it shows that its sender is older than 0.5.0. A tool's requests do not show that.
pub(crate) fn refusal(peer: &PeerInfo, frame: &Frame) -> Option<String> {
    let PeerSaid::Hello(hello) = &peer.said else { return None };
    let role = match frame.header.op {
        _ if hello.level.is_some() => return None,
        Op::OpenSession | Op::ResumeSession => Role::Client,
        Op::Register => Role::ChunkServer,
        Op::JoinMaster | Op::Replicate => Role::Master,
        _ => return None,
    };
    let signs: Signs = frame.decode().ok()?;
    let Signs { version, record_version, .. } = if let Some(status) = signs.status { *status } else { signs };
    let version = version.or_else(|| hello.version.clone());
    let is_too_old = match role {
        Role::Master => record_version? < RECORD_VERSION,
        _ => version.as_deref() != Some(VERSION),
    };
    is_too_old.then(|| too_old(&format!("the {} {:?}", role.word(), hello.name), version.as_deref()))
}
