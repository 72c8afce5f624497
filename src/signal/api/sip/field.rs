//! Compares, checks and updates the fields that trunks, dispatch rules and calls have in common.

use std::collections::{BTreeSet, HashMap};

use flotilla_model::id::fnv1a;
use livekit_protocol::{ListUpdate, SipMediaConfig};

use crate::api::{ApiError, ensure};

/// Headers that the worker writes itself, with their compact forms (RFC 3261 §7.3.3). LiveKit refuses them too.
const RESERVED_HEADERS: &str = "accept accept-encoding accept-language allow allow-events call-id contact \
    content-encoding content-length content-type cseq event expires from max-forwards record-route refer-to \
    reply-to k l m o r t u v";
const HEADER_NAME_BYTES_MAX: usize = 255;
const HEADER_VALUE_BYTES_MAX: usize = 1024;

/// Returns the digits of a telephone number. Any other text, such as a user name or an id, stays as it is.
fn normalize(number: &str) -> String {
    let digits = number
        .strip_prefix('+')
        .unwrap_or(number)
        .replace([' ', '-', '(', ')'], "");
    if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        digits
    } else {
        number.to_owned()
    }
}

/// Returns the hashes of each list's items, which are equal for equal numbers.
pub(super) fn index(lists: &[&[String]]) -> Vec<BTreeSet<u64>> {
    lists
        .iter()
        .map(|list| {
            list.iter()
                .map(|item| fnv1a(normalize(item).as_bytes()))
                .collect()
        })
        .collect()
}

/// Whether two lists have a number or another text in common.
pub(super) fn overlap(one: &[String], other: &[String]) -> bool {
    let numbers: BTreeSet<_> = one.iter().map(|number| normalize(number)).collect();
    other
        .iter()
        .any(|number| numbers.contains(&normalize(number)))
}

/// Whether two filters select some value with equal precedence. An empty filter selects all, with the lowest.
pub(super) fn compete(one: &[String], other: &[String]) -> bool {
    one.is_empty() && other.is_empty() || overlap(one, other)
}

/// Whether a filter selects `value`.
pub(super) fn selects(filter: &[String], value: &String) -> bool {
    filter.is_empty() || overlap(std::slice::from_ref(value), filter)
}

pub(super) fn update<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

pub(super) fn update_list(
    list: &mut Vec<String>,
    update: Option<ListUpdate>,
) -> Result<(), ApiError> {
    let Some(ListUpdate {
        set,
        add,
        remove,
        clear,
    }) = update
    else {
        return Ok(());
    };
    let is_relative = !(add.is_empty() && remove.is_empty());
    let forms = u8::from(clear) + u8::from(!set.is_empty()) + u8::from(is_relative);
    ensure(
        forms == 1,
        "a list update needs exactly one of `clear`, `set`, and `add` or `remove`",
    )?;
    ensure(
        ![&set, &add, &remove]
            .into_iter()
            .flatten()
            .any(String::is_empty),
        "a list update has an empty item",
    )?;
    if !is_relative {
        *list = set;
    }
    let removed: BTreeSet<_> = remove.iter().map(|item| normalize(item)).collect();
    list.retain(|item| !removed.contains(&normalize(item)));
    let mut present: BTreeSet<_> = list.iter().cloned().collect();
    list.extend(add.into_iter().filter(|item| present.insert(item.clone())));
    Ok(())
}

/// Applies an update of `media` or of the older `media_encryption`, and keeps both fields in agreement.
pub(super) fn update_media(
    media: &mut Option<SipMediaConfig>,
    encryption: &mut i32,
    new_media: Option<SipMediaConfig>,
    new_encryption: Option<i32>,
) {
    let chosen = new_media
        .as_ref()
        .and_then(|new| new.encryption)
        .or(new_encryption);
    update(media, new_media.map(Some));
    if let Some(chosen) = chosen {
        *encryption = chosen;
        media.get_or_insert_default().encryption = Some(chosen);
    }
}

/// Returns a call's media settings. Each layer is `media` with the older `media_encryption`. The second overrides
/// the first, but cannot switch encryption off.
pub(super) fn merge_media(layers: [(Option<SipMediaConfig>, i32); 2]) -> SipMediaConfig {
    let mut merged = SipMediaConfig::default();
    for (at, (media, encryption)) in layers.into_iter().enumerate() {
        if let Some(media) = &media {
            merged.drop_audio_during_dtmf = media.drop_audio_during_dtmf;
        }
        let media = media.unwrap_or_default();
        merged.encryption = media
            .encryption
            .or(Some(encryption))
            .filter(|mode| *mode != 0)
            .or(merged.encryption);
        merged.media_timeout = media.media_timeout.or(merged.media_timeout);
        if at == 0 || !media.codecs.is_empty() {
            merged.codecs = media.codecs;
            merged.only_listed_codecs = media.only_listed_codecs;
        }
    }
    merged
}

/// Returns the `SIPDialtone` of a call. The deprecated flag `play_dialtone` selects the ETSI tone if none is `named`.
pub(super) fn dialtone(named: i32, is_requested: bool) -> i32 {
    if named == 0 && is_requested {
        livekit_protocol::SipDialtone::Etsi.into()
    } else {
        named
    }
}

pub(super) fn check_media(media: Option<&SipMediaConfig>) -> Result<(), ApiError> {
    let Some(media) = media else { return Ok(()) };
    ensure(
        media.codecs.iter().all(|codec| is_token(&codec.name)),
        "a codec needs a name without a rate, such as PCMU",
    )?;
    ensure(
        media
            .media_timeout
            .is_none_or(|timeout| timeout.seconds >= 0),
        "media_timeout must not be negative",
    )
}

pub(super) fn check_host(field: &str, host: &str) -> Result<(), ApiError> {
    let is_uri = host.contains(['@', ';'])
        || host.contains("transport=")
        || host.starts_with("sip:")
        || host.starts_with("sips:");
    ensure(
        !is_uri && is_one_line(host),
        &format!(
            "{field} must be a host name or an IP address, with an optional port, and no SIP URI"
        ),
    )
}

pub(super) fn check_headers(headers: &HashMap<String, String>) -> Result<(), ApiError> {
    headers.iter().try_for_each(|(name, value)| {
        check_header_name(name)?;
        ensure(
            !RESERVED_HEADERS
                .split(' ')
                .any(|one| one.eq_ignore_ascii_case(name)),
            &format!("the header {name} cannot be set"),
        )?;
        ensure(
            value.len() <= HEADER_VALUE_BYTES_MAX && is_one_line(value),
            &format!(
                "the header {name} must be one line of at most {HEADER_VALUE_BYTES_MAX} bytes"
            ),
        )
    })
}

pub(super) fn check_mappings(
    to_attributes: &HashMap<String, String>,
    to_headers: &HashMap<String, String>,
) -> Result<(), ApiError> {
    to_attributes
        .keys()
        .chain(to_headers.values())
        .try_for_each(|name| check_header_name(name))
}

fn check_header_name(name: &str) -> Result<(), ApiError> {
    ensure(
        name.len() <= HEADER_NAME_BYTES_MAX && is_token(name),
        &format!("`{name:.64}` is not the name of a SIP header"),
    )
}

/// Whether `text` is a `token` of RFC 3261 §25.1.
pub(super) fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.!%*_+`'~".contains(&byte))
}

pub(super) fn is_one_line(text: &str) -> bool {
    !text.contains(|letter: char| letter.is_ascii_control() && letter != '\t')
}

#[cfg(test)]
mod tests {
    use livekit_protocol::SipDialtone::{Disabled, Etsi, Us};

    use super::*;

    #[test]
    fn named_dialtone_overrides_the_deprecated_flag() {
        for (named, is_requested, played) in [
            (Disabled, false, Disabled),
            (Disabled, true, Etsi),
            (Us, false, Us),
            (Us, true, Us),
        ] {
            assert_eq!(dialtone(named.into(), is_requested), played as i32);
        }
    }

    #[test]
    fn last_layer_with_media_decides_on_audio_during_dtmf() {
        let layer = |drops: Option<bool>| {
            let media = drops.map(|drop_audio_during_dtmf| SipMediaConfig {
                drop_audio_during_dtmf,
                ..Default::default()
            });
            (media, 0)
        };
        let drops = |layers: [_; 2]| merge_media(layers.map(layer)).drop_audio_during_dtmf;
        assert!(drops([Some(true), None]));
        assert!(drops([None, Some(true)]));
        assert!(!drops([Some(true), Some(false)]));
    }
}
