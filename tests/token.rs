//! Access tokens for test clusters.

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
    flotilla_load::token::sign((KEY, SECRET), identity, grants)
}

/// Whether a node has refreshed this token for a viewer.
#[must_use]
pub fn is_of_viewer(token: &str) -> bool {
    let decoded = jsonwebtoken::dangerous::insecure_decode::<Value>(token);
    decoded.is_ok_and(|token| token.claims["flotillaViewer"].is_object())
}
