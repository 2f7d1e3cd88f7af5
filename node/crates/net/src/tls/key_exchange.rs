//! X25519MLKEM768, the hybrid post-quantum key exchange of TLS 1.3, which Go prefers.
//!
//! The crate `ml-kem` does ML-KEM, and ring does X25519. This module only joins them: in both key shares and in the
//! secret, the part of ML-KEM comes first. The client sends an encapsulation key, and the server a ciphertext.

use ml_kem::ml_kem_768::{Ciphertext, DecapsulationKey, EncapsulationKey};
use ml_kem::{Decapsulate as _, Encapsulate as _, Kem as _, KeyExport as _, MlKem768, TryKeyInit as _};
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

const X25519_SHARE_BYTES: usize = 32;
const INVALID_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

#[derive(Debug)]
pub(super) struct X25519MlKem768;

/// The client's side, between its hello and the server's.
struct Offer {
    ml_kem: DecapsulationKey,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

struct KeyShare<'a> {
    ml_kem: &'a [u8],
    x25519: &'a [u8],
}

impl SupportedKxGroup for X25519MlKem768 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let (ml_kem, encapsulation_key) = MlKem768::generate_keypair();
        let x25519 = X25519.start()?;
        let share = [&encapsulation_key.to_bytes()[..], x25519.pub_key()].concat();
        Ok(Box::new(Offer { ml_kem, x25519, share }))
    }

    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let share = KeyShare::split(client_share)?;
        let (ciphertext, secret) =
            EncapsulationKey::new_from_slice(share.ml_kem).map_err(|_| INVALID_SHARE)?.encapsulate();
        let x25519 = X25519.start_and_complete(share.x25519)?;
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [&ciphertext[..], &x25519.pub_key].concat(),
            secret: joined(&secret, &x25519.secret),
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

impl ActiveKeyExchange for Offer {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let share = KeyShare::split(server_share)?;
        let ciphertext = Ciphertext::try_from(share.ml_kem).map_err(|_| INVALID_SHARE)?;
        Ok(joined(&self.ml_kem.decapsulate(&ciphertext), &self.x25519.complete(share.x25519)?))
    }

    /// The hello carries the X25519 share alone too. So a server that chooses X25519 needs no second round trip.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((self.x25519.group(), self.x25519.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        self.x25519.complete(server_share)
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

impl<'a> KeyShare<'a> {
    fn split(share: &'a [u8]) -> Result<Self, Error> {
        let (ml_kem, x25519) = share.split_last_chunk::<X25519_SHARE_BYTES>().ok_or(INVALID_SHARE)?;
        Ok(Self { ml_kem, x25519 })
    }
}

fn joined(ml_kem: &[u8], x25519: &SharedSecret) -> SharedSecret {
    [ml_kem, x25519.secret_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_get_the_same_secret() {
        let client = X25519MlKem768.start().unwrap();
        let server = X25519MlKem768.start_and_complete(client.pub_key()).unwrap();
        assert_eq!(
            [client.pub_key().len(), server.pub_key.len(), server.secret.secret_bytes().len()],
            [1216, 1120, 64]
        );
        assert_eq!(client.complete(&server.pub_key).unwrap().secret_bytes(), server.secret.secret_bytes());
    }

    #[test]
    fn a_malformed_share_is_refused() {
        let valid = X25519MlKem768.start().unwrap().pub_key().to_vec();
        let unreduced = [&[0xff; 1184], &valid[1184..]].concat();
        let low_order = [&valid[..1184], &[0; 32]].concat();
        for share in [&[][..], &valid[..31], &valid[1..], &[&valid[..], &[0]].concat(), &unreduced, &low_order] {
            assert!(X25519MlKem768.start_and_complete(share).is_err(), "{} bytes", share.len());
            assert!(X25519MlKem768.start().unwrap().complete(share).is_err(), "{} bytes", share.len());
        }
    }
}
