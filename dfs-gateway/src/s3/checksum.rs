//! MD5 and the checksums of S3: computing them, combining those of parts, and verifying a client's claims.

use axum::http::HeaderMap;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};
use ring::digest;
use s3s::dto::{ChecksumAlgorithm, ChecksumType};
use serde::{Deserialize, Serialize};

use super::error::{Result, bail, ensure, error};
use super::guard::header;

/// Records store this type, so the order of its variants is fixed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    pub(super) const ALL: [Algorithm; 5] =
        [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64Nvme, Algorithm::Sha1, Algorithm::Sha256];

    /// Returns its name, its header and the length of its values.
    fn properties(self) -> (&'static str, &'static str, usize) {
        match self {
            Algorithm::Crc32 => ("CRC32", "x-amz-checksum-crc32", 4),
            Algorithm::Crc32c => ("CRC32C", "x-amz-checksum-crc32c", 4),
            Algorithm::Crc64Nvme => ("CRC64NVME", "x-amz-checksum-crc64nvme", 8),
            Algorithm::Sha1 => ("SHA1", "x-amz-checksum-sha1", 20),
            Algorithm::Sha256 => ("SHA256", "x-amz-checksum-sha256", 32),
        }
    }

    pub(super) fn name(self) -> &'static str {
        self.properties().0
    }

    pub(super) fn header(self) -> &'static str {
        self.properties().1
    }

    pub(super) fn named(name: &str) -> Option<Algorithm> {
        Algorithm::ALL.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    pub(super) fn of_header(name: &str) -> Option<Algorithm> {
        Algorithm::ALL.into_iter().find(|algorithm| algorithm.header().eq_ignore_ascii_case(name))
    }

    /// Returns the algorithm that a request names without giving a value.
    pub(super) fn requested(headers: &HeaderMap) -> Option<Algorithm> {
        let names = ["x-amz-checksum-algorithm", "x-amz-sdk-checksum-algorithm"];
        names.into_iter().find_map(|name| Algorithm::named(header(headers, name)?))
    }

    pub(super) fn dto(self) -> ChecksumAlgorithm {
        ChecksumAlgorithm::from_static(self.name())
    }

    pub(super) fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Algorithm::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Algorithm::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Algorithm::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Algorithm::Sha1 | Algorithm::Sha256 => None,
        }
    }

    fn crc_bytes(self, crc: u64) -> Vec<u8> {
        crc.to_be_bytes()[8 - self.properties().2..].to_vec()
    }

    fn decode(self, text: &str) -> Result<Vec<u8>> {
        let value = BASE64_STANDARD.decode(text).ok().filter(|value| value.len() == self.properties().2);
        value.ok_or_else(|| error!(BadDigest, "the value of {} is invalid", self.header()))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Checksum {
    pub(super) algorithm: Algorithm,
    pub(super) value: Vec<u8>,
    /// The number of parts if this is a checksum of their checksums. Zero if it is one of the data.
    pub(super) parts: u16,
}

pub(super) fn checksum_type(is_composite: bool) -> ChecksumType {
    ChecksumType::from_static(if is_composite { ChecksumType::COMPOSITE } else { ChecksumType::FULL_OBJECT })
}

impl Checksum {
    /// Returns the checksum of the checksums of at most 10,000 parts.
    pub(super) fn composite(algorithm: Algorithm, parts: &[(&Checksum, u64)]) -> Checksum {
        let mut state = State::new(algorithm);
        parts.iter().for_each(|(part, _)| state.update(&part.value));
        Checksum { parts: u16::try_from(parts.len()).unwrap_or(u16::MAX), ..state.finish(algorithm) }
    }

    /// Returns the CRC of concatenated parts from their CRCs and lengths, or `None` if the algorithm is not a CRC.
    pub(super) fn concatenated(algorithm: Algorithm, parts: &[(&Checksum, u64)]) -> Option<Checksum> {
        let crc = algorithm.crc()?;
        let number =
            |part: &Checksum| part.value.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let parts = parts.iter().filter(|(_, len)| *len > 0);
        let sum = parts.fold(0, |sum, (part, len)| crc_fast::checksum_combine(crc, sum, number(part), *len));
        Some(Checksum { algorithm, value: algorithm.crc_bytes(sum), parts: 0 })
    }

    pub(super) fn text(&self) -> String {
        let value = BASE64_STANDARD.encode(&self.value);
        if self.parts == 0 { value } else { format!("{value}-{}", self.parts) }
    }

    /// Compares with a client's value, in which the number of parts is optional.
    pub(super) fn matches(&self, text: &str) -> bool {
        text == self.text() || text == BASE64_STANDARD.encode(&self.value)
    }

    pub(super) fn kind(&self) -> ChecksumType {
        checksum_type(self.parts > 0)
    }
}

/// Returns an output of `s3s` with the field for an `Option<&Checksum>` set.
macro_rules! with_checksum {
    ($output:expr, $checksum:expr) => {{
        use $crate::s3::checksum::Algorithm;
        let checksum: Option<&$crate::s3::checksum::Checksum> = $checksum;
        let mut output = $output;
        if let Some(checksum) = checksum {
            *match checksum.algorithm {
                Algorithm::Crc32 => &mut output.checksum_crc32,
                Algorithm::Crc32c => &mut output.checksum_crc32c,
                Algorithm::Crc64Nvme => &mut output.checksum_crc64nvme,
                Algorithm::Sha1 => &mut output.checksum_sha1,
                Algorithm::Sha256 => &mut output.checksum_sha256,
            } = Some(checksum.text());
        }
        output
    }};
}
pub(super) use with_checksum;

enum State {
    Crc(Box<crc_fast::Digest>),
    Sha(Box<digest::Context>),
}

impl State {
    fn new(algorithm: Algorithm) -> State {
        let sha =
            if algorithm == Algorithm::Sha1 { &digest::SHA1_FOR_LEGACY_USE_ONLY } else { &digest::SHA256 };
        match algorithm.crc() {
            Some(crc) => State::Crc(Box::new(crc_fast::Digest::new(crc))),
            None => State::Sha(Box::new(digest::Context::new(sha))),
        }
    }

    fn update(&mut self, data: &[u8]) {
        match self {
            State::Crc(crc) => crc_fast::Digest::update(crc, data),
            State::Sha(sha) => sha.update(data),
        }
    }

    fn finish(self, algorithm: Algorithm) -> Checksum {
        let value = match self {
            State::Crc(crc) => algorithm.crc_bytes(crc_fast::Digest::finalize(&crc)),
            State::Sha(sha) => sha.finish().as_ref().to_vec(),
        };
        Checksum { algorithm, value, parts: 0 }
    }
}

/// Computes the MD5 of data, and optionally a checksum.
pub(super) struct Hasher {
    md5: Md5,
    checksum: Option<(Algorithm, State)>,
}

#[derive(Debug)]
pub(super) struct Digests {
    pub(super) md5: [u8; 16],
    pub(super) checksum: Option<Checksum>,
}

impl Hasher {
    pub(super) fn new(algorithm: Option<Algorithm>) -> Hasher {
        Hasher { md5: Md5::new(), checksum: algorithm.map(|algorithm| (algorithm, State::new(algorithm))) }
    }

    pub(super) fn update(&mut self, data: &[u8]) {
        self.md5.update(data);
        if let Some((_, state)) = &mut self.checksum {
            state.update(data);
        }
    }

    pub(super) fn finish(self) -> Digests {
        let checksum = self.checksum.map(|(algorithm, state)| state.finish(algorithm));
        Digests { md5: self.md5.finalize().into(), checksum }
    }
}

/// The claims that a request's headers make about its body.
#[derive(Debug)]
pub(super) struct Claims {
    md5: Option<[u8; 16]>,
    pub(super) algorithm: Option<Algorithm>,
    value: Option<Vec<u8>>,
    /// The value follows the body.
    has_trailer: bool,
}

impl Claims {
    pub(super) fn of(headers: &HeaderMap) -> Result<Claims> {
        let md5 = headers.get("content-md5").map(|text| {
            let md5 = BASE64_STANDARD.decode(text).ok().and_then(|md5| md5.try_into().ok());
            md5.ok_or_else(|| error!(InvalidDigest, "Content-MD5 is not the Base64 form of 16 bytes"))
        });
        let trailer = header(headers, "x-amz-trailer").and_then(Algorithm::of_header);
        let mut claims =
            Claims { md5: md5.transpose()?, algorithm: trailer, value: None, has_trailer: trailer.is_some() };
        for algorithm in Algorithm::ALL {
            if let Some(text) = header(headers, algorithm.header()) {
                ensure!(claims.algorithm.is_none(), InvalidRequest, "a request can have only one checksum");
                (claims.algorithm, claims.value) = (Some(algorithm), Some(algorithm.decode(text)?));
            }
        }
        claims.algorithm = claims.algorithm.or_else(|| Algorithm::requested(headers));
        Ok(claims)
    }

    /// Compares the claims with digests that were computed with [`Claims::algorithm`].
    pub(super) fn verify(self, digests: &Digests, trailers: Option<HeaderMap>) -> Result<()> {
        let has_claimed_md5 = self.md5.is_none_or(|md5| md5 == digests.md5);
        ensure!(has_claimed_md5, BadDigest, "the body does not match Content-MD5");
        let Some(checksum) = &digests.checksum else { return Ok(()) };
        let name = checksum.algorithm.header();
        let value = match trailers.as_ref().and_then(|trailers| header(trailers, name)) {
            _ if !self.has_trailer => self.value,
            Some(text) => Some(checksum.algorithm.decode(text)?),
            None => bail!(InvalidRequest, "the announced trailer {name} is missing"),
        };
        let has_claimed_value = value.is_none_or(|value| value == checksum.value);
        ensure!(has_claimed_value, BadDigest, "the body does not match {name}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum(algorithm: Algorithm, data: &[u8]) -> Checksum {
        let mut hasher = Hasher::new(Some(algorithm));
        hasher.update(data);
        hasher.finish().checksum.unwrap()
    }

    #[test]
    fn concatenated_crcs_have_the_standard_check_values() {
        let checks = [
            (Algorithm::Crc32, "cbf43926"),
            (Algorithm::Crc32c, "e3069283"),
            (Algorithm::Crc64Nvme, "ae8b14860a799888"),
        ];
        for (algorithm, check) in checks {
            for at in 0..=9 {
                let (head, tail) = b"123456789".split_at(at);
                let parts =
                    [(&checksum(algorithm, head), at as u64), (&checksum(algorithm, tail), 9 - at as u64)];
                assert_eq!(hex::encode(Checksum::concatenated(algorithm, &parts).unwrap().value), check);
            }
        }
    }
}
