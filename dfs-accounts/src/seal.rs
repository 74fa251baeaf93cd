//! Seals the secrets in records, so that a copy of the state directory gives no access.
//!
//! A sealed value is `sealed:DIR:HEX`: a nonce and the ChaCha20-Poly1305 ciphertext, with the record's ID as associated
//! data. The master derives the key from the CA's key and `DIR`, the inode of the state directory's parent. Any other
//! value is in clear: an earlier release wrote it, or the cluster has no CA.

use std::collections::HashMap;

use dfs_proto::ids::Ino;
use dfs_proto::security::{Blob, GetSealingKeys, SealingKeys};
use dfs_proto::status::Status;
use parking_lot::Mutex;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::secret;
use crate::state::{Collection, Error};
use crate::tools::{self, Tools};

const PREFIX: &str = "sealed:";

pub(crate) fn is_sealed(value: &str) -> bool {
    value.starts_with(PREFIX)
}

fn cipher(key: &Blob) -> Option<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, &key.0).ok().map(LessSafeKey::new)
}

fn encrypt(key: &Blob, dir: Ino, id: &str, clear: &str) -> Option<String> {
    let (nonce, mut bytes) = (secret::random::<NONCE_LEN>(), clear.as_bytes().to_vec());
    cipher(key)?
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(id), &mut bytes)
        .ok()?;
    Some(format!("{PREFIX}{}:{}{}", dir.0, hex::encode(nonce), hex::encode(bytes)))
}

fn decrypt(key: &Blob, id: &str, sealed: &str) -> Option<String> {
    let mut bytes = hex::decode(sealed.rsplit_once(':')?.1).ok()?;
    let (nonce, rest) = bytes.split_first_chunk_mut()?;
    let clear = cipher(key)?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(id), rest).ok()?;
    String::from_utf8(clear.to_vec()).ok()
}

#[derive(Debug)]
pub(crate) struct Sealer {
    tools: Tools,
    /// The state directory's parent. Values have another one after a move or a rebuild.
    dir: Ino,
    /// The keys that the master has sent, by directory.
    known: Mutex<HashMap<Ino, Vec<Blob>>>,
}

impl Sealer {
    pub(crate) fn new(tools: Tools, dir: Ino) -> Sealer {
        Sealer { tools, dir, known: Mutex::default() }
    }

    async fn fetch(&self, dir: Ino) -> Result<SealingKeys, Error> {
        let reply = match self.tools.call(None, &GetSealingKeys { dir }).await {
            Err(tools::Error::Refused(Status::UnknownOp, _)) => SealingKeys::default(),
            Err(tools::Error::Refused(Status::Access, _)) if dir != self.dir => SealingKeys::default(),
            reply => reply?,
        };
        self.known.lock().insert(dir, reply.keys.clone());
        Ok(reply)
    }

    /// Returns the key for new values, or `None` while they must stay in clear.
    pub(crate) async fn current_key(&self) -> Result<Option<Blob>, Error> {
        let SealingKeys { keys, may_seal } = self.fetch(self.dir).await?;
        Ok(keys.into_iter().next().filter(|_| may_seal))
    }

    /// Returns the form in which the record `id` stores a secret.
    pub(crate) async fn seal(&self, id: &str, clear: &str) -> Result<String, Error> {
        let Some(key) = self.current_key().await? else { return Ok(clear.to_owned()) };
        let invalid = || tools::Error::Refused(Status::Malformed, "the sealing key is invalid".to_owned());
        Ok(encrypt(&key, self.dir, id, clear).ok_or_else(invalid)?)
    }

    /// Returns the secret in a stored value, or `None` if this cluster's CA lacks its key.
    pub(crate) async fn open(&self, id: &str, stored: &str) -> Result<Option<String>, Error> {
        let Some(rest) = stored.strip_prefix(PREFIX) else { return Ok(Some(stored.to_owned())) };
        let Some(dir) = rest.split(':').next().and_then(|dir| dir.parse().ok()).map(Ino) else {
            return Ok(None);
        };
        let open = |keys: &Vec<Blob>| keys.iter().find_map(|key| decrypt(key, id, stored));
        let cached = self.known.lock().get(&dir).and_then(open);
        Ok(if cached.is_some() { cached } else { open(&self.fetch(dir).await?.keys) })
    }

    /// Seals with `key` the secrets that are in clear or have another key.
    pub(crate) async fn reseal<T: Serialize + DeserializeOwned>(
        &self,
        key: &Blob,
        records: &Collection<T>,
        secrets: fn(&mut T) -> Vec<&mut String>,
    ) -> Result<(), Error> {
        for (id, mut listed) in records.list().await? {
            if secrets(&mut listed).iter().all(|value| decrypt(key, &id, value).is_some()) {
                continue;
            }
            // The version makes the write fail after a concurrent revocation.
            let (version @ Some(_), Some(mut record)) =
                (records.version(&id).await?, records.get(&id).await?)
            else {
                continue;
            };
            let mut is_changed = false;
            for value in secrets(&mut record) {
                if let Some(new) =
                    self.open(&id, value).await?.and_then(|it| encrypt(key, self.dir, &id, &it))
                {
                    (*value, is_changed) = (new, true);
                }
            }
            if is_changed {
                records.replace(&id, version, &record).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_opens_only_with_its_key_in_its_record() {
        let (key, other) = (Blob(vec![1; 32]), Blob(vec![2; 32]));
        let sealed = encrypt(&key, Ino(1), "id", "secret").unwrap();
        assert_eq!(decrypt(&key, "id", &sealed).as_deref(), Some("secret"));
        assert_ne!(encrypt(&key, Ino(1), "id", "secret").unwrap(), sealed);
        assert_eq!((decrypt(&other, "id", &sealed), decrypt(&key, "other", &sealed)), (None, None));
        assert!((0..sealed.len()).all(|len| decrypt(&key, "id", &sealed[..len]).is_none()));
    }
}
