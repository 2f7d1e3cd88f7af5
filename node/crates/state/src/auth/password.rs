//! Passwords are kept as bcrypt hashes in the form that etcd writes, so that users keep theirs on the way to and from it.
//!
//! Both functions take a core for tens of milliseconds by intention. Whoever calls them does so beside the shards.

use bcrypt::Version;
use bytes::Bytes;

use super::Refused;

/// bcrypt looks at no more of a password. What is longer is refused, as in etcd, rather than cut.
const PASSWORD_BYTES_MAX: usize = 72;

/// The hash of a password at a cost from 4 to 31. The salt must be random.
pub fn hash(password: &str, cost: u32, salt: [u8; 16]) -> Result<String, Refused> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(Refused::PasswordTooLong);
    }
    let hash = bcrypt::hash_with_salt(password, cost, salt).expect("the cost was checked with the flags");
    Ok(hash.format_for_version(Version::TwoA))
}

/// A hash that no password fits and that takes as long to compare as others.
pub fn decoy(cost: u32) -> Bytes {
    format!("$2a${cost:02}${}", ".".repeat(53)).into()
}

/// Whether a password has this hash. Nothing has a hash that can't be read.
pub fn verify(password: &str, hash: &[u8]) -> bool {
    std::str::from_utf8(hash).is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_fits_its_hash_alone() {
        let hashed = hash("secret", 4, [7; 16]).unwrap();
        assert!(hashed.starts_with("$2a$04$") && hashed.len() == 60);
        assert!(verify("secret", hashed.as_bytes()));
        for (password, hash) in [("Secret", hashed.as_str()), ("", &hashed), ("secret", ""), ("secret", "$2a$04$x")] {
            assert!(!verify(password, hash.as_bytes()), "{password:?} {hash:?}");
        }
        // Made by etcd 3.7.3.
        assert!(hash(&"x".repeat(72), 4, [7; 16]).is_ok());
        assert_eq!(hash(&"x".repeat(73), 4, [7; 16]), Err(Refused::PasswordTooLong));
    }
}
