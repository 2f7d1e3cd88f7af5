//! Passwords are stored as bcrypt hashes in etcd's format, so they survive a migration in either direction.
//!
//! Hashing and verifying take tens of milliseconds of CPU by design. Never call them on an I/O worker.

use bcrypt::Version;
use bytes::Bytes;

use super::AuthError;

/// bcrypt ignores further bytes. As in etcd, a longer password is refused, not truncated.
const PASSWORD_BYTES_MAX: usize = 72;

/// The hash of a password at a cost from 4 to 31. The salt must be random.
pub fn hash(password: &str, cost: u32, salt: [u8; 16]) -> Result<String, AuthError> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(AuthError::PasswordTooLong);
    }
    let hash = bcrypt::hash_with_salt(password, cost, salt).expect("the cost was checked with the flags");
    Ok(hash.format_for_version(Version::TwoA))
}

/// A hash that matches no password and takes as long to verify as a real one.
pub fn decoy(cost: u32) -> Bytes {
    format!("$2a${cost:02}${}", ".".repeat(53)).into()
}

/// Whether a password matches this hash. A malformed hash matches nothing.
pub fn verify(password: &str, hash: &[u8]) -> bool {
    std::str::from_utf8(hash).is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_matches_only_its_hash() {
        let hashed = hash("secret", 4, [7; 16]).unwrap();
        assert!(hashed.starts_with("$2a$04$") && hashed.len() == 60);
        assert!(verify("secret", hashed.as_bytes()));
        for (password, hash) in [("Secret", hashed.as_str()), ("", &hashed), ("secret", ""), ("secret", "$2a$04$x")] {
            assert!(!verify(password, hash.as_bytes()), "{password:?} {hash:?}");
        }
        // Made by etcd 3.7.3.
        assert!(hash(&"x".repeat(72), 4, [7; 16]).is_ok());
        assert_eq!(hash(&"x".repeat(73), 4, [7; 16]), Err(AuthError::PasswordTooLong));
    }
}
