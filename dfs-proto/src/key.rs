//! The keys that the master shares with each chunk server, and the MACs ("seals") that authenticate capabilities under
//! them. A server verifies a capability locally, and no third party can forge one.

use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher24;

use crate::chunk::{CAPABILITY_LEN, Capability};
use crate::ids::{KeyId, PrincipalId, ServerNum};
use crate::planted;

/// A secret shared by the master and one chunk server.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerKey(#[serde(with = "serde_bytes")] [u8; 16]);

impl std::fmt::Debug for ServerKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerKey(..)")
    }
}

/// The low bits of a key ID count rotations, and the higher bits hold the master's term. With hourly rotation, the
/// counter wraps after about half a year.
pub const KEY_TURN_BITS: u32 = 12;

impl KeyId {
    /// Returns whether both keys were issued in the same term.
    #[must_use]
    pub fn same_term(self, other: KeyId) -> bool {
        self.0 >> KEY_TURN_BITS == other.0 >> KEY_TURN_BITS
    }
}

/// A key and its ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IssuedKey {
    pub id: KeyId,
    pub key: ServerKey,
}

/// The MAC that makes a capability valid on one server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Seal {
    pub key: KeyId,
    #[serde(with = "serde_bytes")]
    pub mac: [u8; 16],
}

impl IssuedKey {
    /// Derives a server's key with this ID from the master's secret.
    #[must_use]
    pub fn derive(secret: &[u8; 16], server: ServerNum, id: KeyId) -> IssuedKey {
        let mut input = [0; 6];
        input[..2].copy_from_slice(&server.0.to_le_bytes());
        input[2..].copy_from_slice(&id.0.to_le_bytes());
        IssuedKey { id, key: ServerKey(SipHasher24::new_with_key(secret).hash(&input).as_bytes()) }
    }

    /// Computes a capability's MAC for the server that has this key.
    #[must_use]
    pub fn seal(&self, capability: &Capability) -> Seal {
        let unsigned = Capability { key: self.id, mac: [0; 16], ..*capability };
        let mac = SipHasher24::new_with_key(&self.key.0).hash(&unsigned.to_bytes()).as_bytes();
        Seal { key: self.id, mac }
    }

    /// Binds a capability's MAC to the principal that will present it, or undoes that: the operation is its own inverse.
    /// A bound capability verifies only after the server has unbound it for the authenticated caller.
    #[must_use]
    pub fn bind(&self, capability: &Capability, holder: PrincipalId) -> Capability {
        let holder = if planted!(SealIgnoresPrincipal) { 0 } else { holder.0 };
        let mut input = [0; CAPABILITY_LEN + 8];
        input[..CAPABILITY_LEN].copy_from_slice(&Capability { mac: [0; 16], ..*capability }.to_bytes());
        input[CAPABILITY_LEN..].copy_from_slice(&holder.to_le_bytes());
        let mask = SipHasher24::new_with_key(&self.key.0).hash(&input).as_bytes();
        Capability { mac: std::array::from_fn(|at| capability.mac[at] ^ mask[at]), ..*capability }
    }

    /// Returns whether the capability has a valid MAC under this key. It does not check the holder.
    #[must_use]
    pub fn verifies(&self, capability: &Capability) -> bool {
        let Seal { key, mac } = self.seal(capability);
        // Compare in constant time, so that the duration does not reveal the first differing byte.
        let differ = mac.iter().zip(&capability.mac).fold(0, |differ, (a, b)| differ | (a ^ b));
        key == capability.key && differ == 0
    }
}

impl Capability {
    /// Returns the capability with a server's MAC attached.
    #[must_use]
    pub fn sealed(self, seal: Seal) -> Capability {
        Capability { key: seal.key, mac: seal.mac, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::Rights;
    use crate::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, OpenNum, SessionId, SizeEpoch};
    use crate::units::{ChunkIndex, MasterMs};

    fn capability() -> Capability {
        Capability {
            chunk: ChunkId(7),
            session: SessionId(1),
            ino: Ino(2),
            index: ChunkIndex(3),
            expires: MasterMs(4),
            version: ChunkVersion(5),
            config: ConfigNum(6),
            open_num: OpenNum(1),
            size_epoch: SizeEpoch(0),
            rights: Rights { read: true, write: false },
            key: KeyId(0),
            mac: [0; 16],
        }
    }

    #[test]
    fn mac_covers_every_capability_bit() {
        let key = IssuedKey::derive(&[9; 16], ServerNum(1), KeyId(4));
        let sealed = capability().sealed(key.seal(&capability()));
        assert!(key.verifies(&sealed));
        let bytes = sealed.to_bytes();
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes;
            changed[bit / 8] ^= 1 << (bit % 8);
            let (other, _) = Capability::from_bytes(&changed).unwrap();
            // Decoding drops the unused bits of the rights.
            assert!(other == sealed || !key.verifies(&other), "bit {bit}");
        }
    }

    #[test]
    fn keys_differ_per_server_and_key_id() {
        let key = |server, id| IssuedKey::derive(&[9; 16], ServerNum(server), KeyId(id));
        let sealed = capability().sealed(key(1, 4).seal(&capability()));
        assert!(!key(2, 4).verifies(&sealed));
        assert!(!key(1, 5).verifies(&sealed));
        assert!(!IssuedKey::derive(&[8; 16], ServerNum(1), KeyId(4)).verifies(&sealed));
        assert!(!format!("{:?}", key(1, 4)).contains("16"), "keys must not appear in logs");
    }

    #[test]
    fn bound_capability_verifies_only_for_its_holder() {
        let key = IssuedKey::derive(&[9; 16], ServerNum(1), KeyId(4));
        let bound = key.bind(&capability().sealed(key.seal(&capability())), PrincipalId(5));
        assert!(key.verifies(&key.bind(&bound, PrincipalId(5))));
        assert!(!key.verifies(&bound) && !key.verifies(&key.bind(&bound, PrincipalId(6))));
    }

    #[test]
    fn golden_seal() {
        let key = IssuedKey::derive(&[1; 16], ServerNum(1), KeyId(1));
        let hex: String = key.seal(&capability()).mac.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../tests/fixtures/seal.hex").trim());
    }
}
