//! The tokens that a node gives to a running session.
//!
//! Such a token is signed with the API key of the join, and is worth no more than that key. Its header also has
//! a seal by the cluster secret, which binds the claims to the session's sid. Once the key is removed, the seal
//! alone resumes that session on any node, and admits nothing else.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotilla_model::id::{ParticipantSid, RoomName, UnixMillis};

use super::{Claims, Fingerprint, Header, Keys, Parts, TokenError, check_times, encode_part, sign};
use crate::seal::Cipher;

/// Creates a token with `claims` for the session `sid`.
pub(crate) fn create_for_session(
    claims: &Claims,
    sid: &ParticipantSid,
    keys: &Keys,
    cipher: &Cipher,
) -> Result<String, TokenError> {
    let payload = encode_part(claims)?;
    let secret = keys.secret_of(claims);
    let is_signed = [u8::from(secret.is_some())];
    // The key may be gone at the resume, and can then not tell the project.
    let session = RoomName::new(&claims.project, sid.as_str());
    let content = [
        &claims.signer.0.to_be_bytes(),
        &is_signed[..],
        session.key().as_bytes(),
    ]
    .concat();
    let seal = cipher.seal_with(payload.as_bytes(), content);
    let header = Header {
        resume: Some(URL_SAFE_NO_PAD.encode(seal)),
        ..Header::hs256()
    };
    // Without its key, the token gets a signature that no node accepts.
    let unknown = || URL_SAFE_NO_PAD.encode(cipher.seal_with(b"signature", sid.as_str().into()));
    sign(&header, &payload, &secret.unwrap_or_else(unknown))
}

/// Verifies a token by its seal alone, unless its signature could tell. Returns its claims, and the only session that it may resume.
pub(crate) fn verify_for_resume(
    token: &str,
    keys: &Keys,
    cipher: &Cipher,
    now: UnixMillis,
) -> Option<(Claims, ParticipantSid)> {
    let parts = Parts::of(token).ok()?;
    let seal = URL_SAFE_NO_PAD.decode(parts.header.resume.as_ref()?).ok()?;
    let content = cipher.open_with(parts.payload.as_bytes(), &seal)?;
    let (signer, rest) = content.split_first_chunk()?;
    let (is_signed, session) = rest.split_first()?;
    let session = RoomName::from_key(str::from_utf8(session).ok()?);
    let claims = Claims {
        project: session.project(),
        signer: Fingerprint(u64::from_be_bytes(*signer)),
        ..parts.claims().ok()?
    };
    if *is_signed == 1 && keys.secret_of(&claims).is_some() {
        return None;
    }
    if keys
        .state()
        .is_some_and(|state| !state.is_active(&claims.project))
    {
        return None;
    }
    check_times(&claims, now).ok()?;
    Some((claims, session.name().into()))
}
