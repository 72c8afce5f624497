//! Signs access tokens as LiveKit's server SDKs do, independently of the server's code.

use std::time::{SystemTime, UNIX_EPOCH};

use jsonwebtoken::{EncodingKey, Header};
use serde_json::{Value, json};

/// Returns a token with these video grants, signed with an API key and its secret. It lasts an hour.
///
/// # Panics
/// If the secret is empty, or the wall clock is before 1970.
#[must_use]
pub fn sign((key, secret): (&str, &str), identity: &str, grants: &Value) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock is set")
        .as_secs();
    let claims = json!({
        "iss": key, "sub": identity, "nbf": now - 5, "exp": now + 3600, "video": grants,
    });
    let key = EncodingKey::from_secret(secret.as_bytes()).expect("the secret is not empty");
    jsonwebtoken::encode(&Header::default(), &claims, &key).expect("claims are JSON")
}
