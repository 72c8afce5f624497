//! Signs access tokens as LiveKit's server SDKs do, independently of the code under test.

use std::time::{SystemTime, UNIX_EPOCH};

use jsonwebtoken::{EncodingKey, Header};
use serde_json::{Map, Value, json};

/// API key of test clusters.
pub const KEY: &str = "devkey";
/// API secret of test clusters.
pub const SECRET: &str = "secret";

/// Returns a token that lets `identity` join `room`. `more` adds or overrides video grants.
///
/// # Panics
/// Panics if `more` is not a JSON object.
#[must_use]
pub fn join(room: &str, identity: &str, more: &Value) -> String {
    let mut grants = Map::new();
    grants.insert("roomJoin".into(), json!(true));
    grants.insert("room".into(), json!(room));
    grants.extend(more.as_object().expect("grants are an object").clone());
    sign(identity, &Value::Object(grants))
}

/// A token with exactly these video grants.
///
/// # Panics
/// If the wall clock is before 1970.
#[must_use]
pub fn sign(identity: &str, grants: &Value) -> String {
    sign_with((KEY, SECRET), identity, grants)
}

/// Like [`sign`], with another API key and its secret.
///
/// # Panics
/// If the wall clock is before 1970.
#[must_use]
pub fn sign_with((key, secret): (&str, &str), identity: &str, grants: &Value) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock is set")
        .as_secs();
    let claims = json!({
        "iss": key, "sub": identity, "nbf": now - 5, "exp": now + 3600, "video": grants,
    });
    jsonwebtoken::encode(
        &Header::default(),
        &claims,
        &EncodingKey::from_secret(secret.as_bytes()),
    )
    .expect("claims are JSON")
}

/// Whether a node has refreshed this token for a viewer.
#[must_use]
pub fn is_of_viewer(token: &str) -> bool {
    let decoded = jsonwebtoken::dangerous::insecure_decode::<Value>(token);
    decoded.is_ok_and(|token| token.claims["flotillaViewer"].is_object())
}
