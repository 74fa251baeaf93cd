//! A minimal HTTP client for the daemons' admin ports, with readers for their metrics and JSON.

mod exposition;
mod keys;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

pub use exposition::{Family, Sample, parse};
pub use keys::{documented, keys_of};

/// A slower response means a hang: the port's own timeout for its daemon is 2 s.
const LIMIT: Duration = Duration::from_secs(10);

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    /// In the order received, with lowercase names.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Response {
    /// Returns a header's value.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(header, _)| header == name).map(|(_, value)| value.as_str())
    }

    /// Parses the body as JSON.
    ///
    /// # Panics
    /// If it is not JSON.
    #[must_use]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

/// Sends a GET to the port at `addr`.
///
/// # Errors
/// If no HTTP response arrives.
pub fn get(addr: &str, path: &str) -> anyhow::Result<Response> {
    send(addr, "GET", path, addr)
}

/// Sends a request with the given method and `Host` header.
///
/// # Errors
/// If no HTTP response arrives.
pub fn send(addr: &str, method: &str, path: &str, host: &str) -> anyhow::Result<Response> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(LIMIT))?;
    write!(stream, "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
    let mut all = Vec::new();
    stream.read_to_end(&mut all)?;
    let text = String::from_utf8(all)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(|| anyhow::anyhow!("no response: {text:?}"))?;
    let mut lines = head.lines();
    let first = lines.next().unwrap_or_default();
    let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
    let headers = lines.filter_map(|line| line.split_once(": "));
    Ok(Response {
        status: status.ok_or_else(|| anyhow::anyhow!("no status: {first}"))?,
        headers: headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect(),
        body: body.to_owned(),
    })
}
