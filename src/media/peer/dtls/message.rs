//! Encodes and decodes the handshake messages that `passive` exchanges (RFC 5246 §7.4, RFC 6347
//! §4.2.2). Parsers return `None` for malformed input.

pub(super) const CLIENT_HELLO: u8 = 1;
pub(super) const SERVER_HELLO: u8 = 2;
pub(super) const CERTIFICATE: u8 = 11;
pub(super) const SERVER_KEY_EXCHANGE: u8 = 12;
pub(super) const CERTIFICATE_REQUEST: u8 = 13;
pub(super) const SERVER_HELLO_DONE: u8 = 14;
pub(super) const CERTIFICATE_VERIFY: u8 = 15;
pub(super) const CLIENT_KEY_EXCHANGE: u8 = 16;
pub(super) const FINISHED: u8 = 20;

const SUPPORTED_GROUPS: u16 = 10;
const EC_POINT_FORMATS: u16 = 11;
const USE_SRTP: u16 = 14;
const EXTENDED_MASTER_SECRET: u16 = 23;
const RENEGOTIATION_INFO: u16 = 0xff01;
/// The cipher suite value that stands for an empty `renegotiation_info` (RFC 5746 §3.3).
const RENEGOTIATION_INFO_SCSV: u16 = 0x00ff;

/// The version number of DTLS 1.2. Later versions have lower numbers.
pub(super) const DTLS_1_2: u16 = 0xfefd;
/// Length of a handshake header in bytes.
pub(super) const HEADER_LEN: usize = 12;

/// The fields of a ClientHello that affect the handshake.
#[derive(Default)]
pub(super) struct ClientHello {
    pub(super) version: u16,
    pub(super) random: [u8; 32],
    pub(super) cipher_suites: Vec<u16>,
    /// `None` if the client leaves the choice of the group to the server (RFC 8422 §4).
    pub(super) groups: Option<Vec<u16>>,
    pub(super) srtp_profiles: Vec<u16>,
    pub(super) extended_master_secret: bool,
    point_formats: bool,
    renegotiation_info: bool,
}

impl ClientHello {
    pub(super) fn parse(mut body: &[u8]) -> Option<Self> {
        let body = &mut body;
        let mut hello = Self {
            version: take_u16(body)?,
            random: body.split_off(..32)?.try_into().ok()?,
            ..Self::default()
        };
        take_vector(body, 1)?; // session id
        take_vector(body, 1)?; // cookie
        hello.cipher_suites = take_u16_vector(body)?;
        hello.renegotiation_info = hello.cipher_suites.contains(&RENEGOTIATION_INFO_SCSV);
        take_vector(body, 1)?; // compression methods
        if body.is_empty() {
            return Some(hello);
        }
        let extensions = &mut parse_vector(body, 2)?;
        while !extensions.is_empty() {
            let kind = take_u16(extensions)?;
            let value = &mut take_vector(extensions, 2)?;
            match kind {
                SUPPORTED_GROUPS => hello.groups = Some(take_u16_vector(value)?),
                EC_POINT_FORMATS => hello.point_formats = true,
                USE_SRTP => hello.srtp_profiles = take_u16_vector(value)?,
                EXTENDED_MASTER_SECRET => hello.extended_master_secret = true,
                // The extension must be empty in an initial handshake (RFC 5746 §3.6).
                RENEGOTIATION_INFO if *value != [0] => return None,
                RENEGOTIATION_INFO => hello.renegotiation_info = true,
                _ => {}
            }
        }
        Some(hello)
    }

    /// Encodes the body of the ServerHello. It has only extensions that the client offered.
    pub(super) fn server_hello(&self, random: &[u8], suite: u16, profile: Option<u16>) -> Vec<u8> {
        let [high, low] = profile.unwrap_or(0).to_be_bytes();
        let answers: [(bool, u16, &[u8]); 4] = [
            (self.renegotiation_info, RENEGOTIATION_INFO, &[0]),
            (self.extended_master_secret, EXTENDED_MASTER_SECRET, &[]),
            (self.point_formats, EC_POINT_FORMATS, &[1, 0]),
            (profile.is_some(), USE_SRTP, &[0, 2, high, low, 0]),
        ];
        let mut extensions = Vec::new();
        for (_, kind, value) in answers.into_iter().filter(|(is_offered, ..)| *is_offered) {
            extensions.extend(kind.to_be_bytes());
            extensions.extend(vector(2, value));
        }
        let no_session_id = &[0];
        let no_compression = &[0];
        [
            &DTLS_1_2.to_be_bytes(),
            random,
            no_session_id,
            &suite.to_be_bytes(),
            no_compression,
            &vector(2, &extensions),
        ]
        .concat()
    }
}

/// Encodes an unfragmented handshake message.
pub(super) fn write(kind: u8, sequence: u16, body: &[u8]) -> Vec<u8> {
    let fragment = vector(3, body);
    let len = &fragment[..3];
    let offset = &[0; 3];
    [&[kind], len, &sequence.to_be_bytes(), offset, &fragment].concat()
}

/// Returns the body of an unfragmented handshake message, or `None` if its type is not `kind`.
pub(super) fn body(kind: u8, message: &[u8]) -> Option<&[u8]> {
    let (header, body) = message.split_first_chunk::<HEADER_LEN>()?;
    (header[0] == kind).then_some(body)
}

/// Encodes a vector with a length prefix of `width` bytes (RFC 5246 §4.3).
pub(super) fn vector(width: usize, value: &[u8]) -> Vec<u8> {
    [&(value.len() as u32).to_be_bytes()[4 - width..], value].concat()
}

/// Parses input that consists of exactly one vector.
pub(super) fn parse_vector(mut input: &[u8], width: usize) -> Option<&[u8]> {
    let vector = take_vector(&mut input, width)?;
    input.is_empty().then_some(vector)
}

/// Consumes a vector with a length prefix of `width` bytes.
pub(super) fn take_vector<'a>(rest: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let prefix = rest.split_off(..width)?.iter();
    let len = prefix.fold(0, |len, byte| len << 8 | usize::from(*byte));
    rest.split_off(..len)
}

pub(super) fn take_u16(rest: &mut &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(rest.split_off(..2)?.try_into().ok()?))
}

fn take_u16_vector(rest: &mut &[u8]) -> Option<Vec<u16>> {
    let mut values = take_vector(rest, 2)?;
    let parsed = std::iter::from_fn(|| take_u16(&mut values)).collect();
    values.is_empty().then_some(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(extensions: &[u8]) -> Vec<u8> {
        let fields: &[u8] = &[0, 2, 9, 9, 0, 2, 0xc0, 0x2b, 1, 0];
        [&[0xfe, 0xfd][..], &[7; 32], fields, &vector(2, extensions)].concat()
    }

    fn srtp_profiles(body: &[u8]) -> Option<Vec<u16>> {
        ClientHello::parse(body).map(|hello| hello.srtp_profiles)
    }

    #[test]
    fn srtp_profiles_are_parsed_from_a_client_hello_with_several_extensions() {
        let body = hello(&[
            0, 23, 0, 0, 0, 14, 0, 9, 0, 6, 0, 8, 0, 7, 0, 1, 0, 0, 99, 0, 1, 5,
        ]);
        assert_eq!(srtp_profiles(&body), Some(vec![8, 7, 1]));
        assert_eq!(srtp_profiles(&hello(&[0, 23, 0, 0])), Some(vec![]));
    }

    #[test]
    fn truncated_client_hello_is_rejected() {
        let body = hello(&[0, 14, 0, 5, 0, 2, 0, 7, 0]);
        assert_eq!(srtp_profiles(&body), Some(vec![7]));
        for len in 0..body.len() {
            let profiles = srtp_profiles(&body[..len]);
            assert!(profiles.is_none_or(|profiles| profiles.is_empty()), "{len}");
        }
    }

    #[test]
    fn server_hello_has_only_offered_extensions() {
        for offered in [&[][..], &[0, 23, 0, 0], &[0xff, 1, 0, 1, 0]] {
            let hello = ClientHello::parse(&hello(offered)).expect("is valid");
            let answer = hello.server_hello(&[1; 32], 0xc02b, None);
            assert_eq!(answer[38..], vector(2, offered));
        }
    }
}
