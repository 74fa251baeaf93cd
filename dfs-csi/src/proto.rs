//! The code that is generated from `proto/`.

#![allow(unreachable_pub, clippy::all, clippy::too_many_lines, reason = "generated code")]

pub(crate) mod csi {
    tonic::include_proto!("csi.v1");
}

pub(crate) mod registration {
    tonic::include_proto!("pluginregistration");
}

/// The result of a gRPC method.
pub(crate) type Reply<T> = tonic::Result<tonic::Response<T>>;

/// Converts a count to CSI's signed type.
pub(crate) fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Fails if a required string field is empty.
pub(crate) fn require(field: &str, value: &str) -> tonic::Result<()> {
    if value.is_empty() { Err(missing(field)) } else { Ok(()) }
}

/// Returns the error for a required field that is absent.
pub(crate) fn missing(field: &str) -> tonic::Status {
    tonic::Status::invalid_argument(format!("the request has no {field}"))
}
