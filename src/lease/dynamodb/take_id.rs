//! The ID of a take, which consists of random bytes and a hash of the new owner.
//!
//! After a lost response, the random bytes distinguish a take from another instance's take. The hash shows whether a
//! row's current owner took the lease through this library. The KCL preserves unknown attributes when it takes a lease,
//! so the mere presence of a take ID does not show that.

use uuid::Uuid;

/// The offset of the owner hash within the 16 bytes of an ID. The bytes before it are random.
const OWNER_HASH_OFFSET: usize = 10;

/// Generates the ID that a take of a lease by `owner` stores in the row: random bytes, followed by a hash of `owner`.
///
/// The ID lets the store recognize its own take after a lost response. The hash shows whether the row's current owner
/// took the lease through this library or through the KCL.
pub(super) fn new(owner: &str) -> String {
    let mut bytes = *Uuid::new_v4().as_bytes();
    bytes[OWNER_HASH_OFFSET..].copy_from_slice(&owner_hash(owner));
    Uuid::from_bytes(bytes).to_string()
}

/// Returns whether `id` was generated for a take by `owner`.
pub(super) fn matches_owner(id: &str, owner: &str) -> bool {
    Uuid::parse_str(id).is_ok_and(|id| id.as_bytes()[OWNER_HASH_OFFSET..] == owner_hash(owner))
}

/// Returns the low six bytes of the FNV-1a hash of `owner`. FNV-1a gives the same result on every host and in every
/// version.
fn owner_hash(owner: &str) -> [u8; 16 - OWNER_HASH_OFFSET] {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let [_, _, hash_bytes @ ..] = owner.bytes().fold(0xcbf2_9ce4_8422_2325, step).to_be_bytes();
    hash_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    // E5
    #[test]
    fn an_id_tells_which_owner_it_made_and_no_two_are_alike() {
        let owners = ["", "a", "b", "instance-1", "instance-2", "ä"];
        for owner in owners {
            let id = new(owner);
            assert_ne!(id, new(owner));
            for other in owners {
                assert_eq!(matches_owner(&id, other), owner == other, "{id} {owner} {other}");
            }
        }
        assert!(
            !matches_owner(&Uuid::new_v4().to_string(), "a") && !matches_owner("", "a") && !matches_owner("a", "a")
        );
        // Rows live longer than a version of this crate.
        assert!(matches_owner("00000000-0000-0000-0000-dc4c8601ec8c", "a"));
    }
}
