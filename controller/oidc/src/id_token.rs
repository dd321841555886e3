//! Validation of an ID token (OpenID Connect Core, 3.1.3.7) by `jsonwebtoken`, with the signatures of `ring`.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize as _;
use serde_json::Value;

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(Verifier(*algorithm, key.clone()))),
    key_utils: KeyUtils::new_unimplemented(),
};

struct Verifier(Algorithm, DecodingKey);

impl JwtVerifier for Verifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl jsonwebtoken::signature::Verifier<Vec<u8>> for Verifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), jsonwebtoken::signature::Error> {
        let invalid = jsonwebtoken::signature::Error::new;
        match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let scheme = match self.0 {
                    Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(invalid()),
                };
                // Some providers publish the modulus with a sign byte.
                RsaPublicKeyComponents {
                    n: n.strip_prefix(&[0]).unwrap_or(n),
                    e: e.as_slice(),
                }
                .verify(scheme, message, signed)
            }
            // No HMAC: its key would be public.
            DecodingKeyKind::SecretOrDer(key) => {
                let scheme: &dyn signature::VerificationAlgorithm = match self.0 {
                    Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &signature::ED25519,
                    _ => return Err(invalid()),
                };
                UnparsedPublicKey::new(scheme, key).verify(message, signed)
            }
        }
        .map_err(|_| invalid())
    }
}

pub(crate) struct Expected<'a> {
    pub(crate) issuer: &'a str,
    pub(crate) client_id: &'a str,
    pub(crate) nonce: &'a str,
}

/// Returns the claims, or what is wrong with the token.
pub(crate) fn verify(token: &str, key_set: &Value, expected: &Expected<'_>) -> Result<Value, String> {
    // An error means that it is installed already.
    RING.install_default().ok();
    let header = jsonwebtoken::decode_header(token).map_err(|_| "is malformed or not signed")?;
    let mut validation = Validation::new(header.alg);
    validation.set_issuer(&[expected.issuer]);
    validation.set_audience(&[expected.client_id]);
    validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
    validation.validate_nbf = true;
    // A key of an unknown type does not spoil the others.
    let keys = key_set
        .get("keys")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .flat_map(Jwk::deserialize);
    for key in keys
        .filter(|key| header.kid.is_none() || key.common.key_id == header.kid)
        .flat_map(|key| DecodingKey::from_jwk(&key))
    {
        let fault = match jsonwebtoken::decode::<Value>(token, &key, &validation).map(|data| data.claims) {
            Ok(claims) if claims.get("nonce").is_none_or(|nonce| nonce != expected.nonce) => {
                "belongs to another login"
            }
            Ok(claims) if claims.get("azp").is_some_and(|party| party != expected.client_id) => {
                "has the wrong audience"
            }
            Ok(claims) => return Ok(claims),
            Err(error) => match error.kind() {
                ErrorKind::InvalidSignature => continue,
                ErrorKind::InvalidAudience => "has the wrong audience",
                ErrorKind::InvalidIssuer => "has the wrong issuer",
                ErrorKind::ExpiredSignature => "has expired; check the clocks",
                ErrorKind::ImmatureSignature => "is not valid yet; check the clocks",
                _ => return Err(format!("is invalid: {error}")),
            },
        };
        return Err(fault.to_owned());
    }
    Err(format!(
        "has no valid signature by a public key of the provider (algorithm {:?})",
        header.alg
    ))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_signed_token_for_this_login_is_accepted() {
        let [own, other] = [1, 2].map(|seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap());
        let keys = json!({"keys": [{"kty": "new"}, {"kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(own.public_key())}]});
        let now = jsonwebtoken::get_current_timestamp();
        let check = |algorithm: &str, key: &Ed25519KeyPair, (name, value): (&str, Value)| {
            let mut claims = json!({"iss": "i", "aud": "c", "sub": "s", "nonce": "n", "exp": now + 3600});
            claims[name] = value;
            let message = [json!({"alg": algorithm}), claims]
                .map(|part| BASE64.encode(part.to_string()))
                .join(".");
            let public = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key.public_key().as_ref());
            let signed = match algorithm {
                "HS256" => BASE64.encode(ring::hmac::sign(&public, message.as_bytes())),
                "none" => String::new(),
                _ => BASE64.encode(key.sign(message.as_bytes())),
            };
            verify(
                &format!("{message}.{signed}"),
                &keys,
                &Expected {
                    issuer: "i",
                    client_id: "c",
                    nonce: "n",
                },
            )
        };
        check("EdDSA", &own, ("aud", json!(["c"]))).unwrap();
        for (algorithm, key) in [("EdDSA", &other), ("HS256", &own), ("none", &own)] {
            assert!(
                check(algorithm, key, ("aud", json!("c")))
                    .unwrap_err()
                    .contains("sign")
            );
        }
        for (name, value, fault) in [
            ("iss", json!("x"), "issuer"),
            ("aud", json!("x"), "audience"),
            ("azp", json!("x"), "audience"),
            ("nonce", Value::Null, "another login"),
            ("exp", json!(now - 3600), "expired"),
            ("exp", json!("never"), "invalid"),
            ("nbf", json!(now + 3600), "not valid yet"),
        ] {
            assert!(
                check("EdDSA", &own, (name, value)).unwrap_err().contains(fault),
                "{name}"
            );
        }
    }
}
