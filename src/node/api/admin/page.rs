//! Pagination of list responses.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;
use tonic::Status;

use super::proto;

/// Default number of entries per page.
const ENTRIES_DEFAULT: usize = 1000;
/// Maximum number of entries per page.
const ENTRIES_MAX: usize = 10_000;
/// Maximum page size: half of the 4 MiB that gRPC clients accept by default. Any single entry fits.
pub(super) const BYTES_MAX: usize = 2 * 1024 * 1024;
/// Separator between the parts of the sort key in a page token. Names are not escaped: a name that
/// contains this character merely shifts the page boundary.
const SEPARATOR: char = '\u{0}';

/// Selects one page of a list, using the request's page size, page token and search text.
pub(super) struct Pager {
    entries_max: usize,
    after: Option<Vec<String>>,
    /// The search text, in lower case.
    search: String,
}

impl Pager {
    pub(super) fn new(page: Option<&proto::Page>) -> Result<Self, Status> {
        let (size, token) = page.map_or((0, ""), |page| (page.size, page.token.as_str()));
        let entries_max = match usize::try_from(size).unwrap_or(ENTRIES_MAX) {
            0 => ENTRIES_DEFAULT,
            size => size.min(ENTRIES_MAX),
        };
        let after = (!token.is_empty()).then(|| decode(token)).transpose()?;
        let search = page
            .map(|page| page.search.to_lowercase())
            .unwrap_or_default();
        Ok(Self {
            entries_max,
            after,
            search,
        })
    }

    /// Whether one of an entry's `names` contains the search text.
    pub(super) fn matches(&self, names: &[&str]) -> bool {
        self.search.is_empty()
            || names
                .iter()
                .any(|name| name.to_lowercase().contains(&self.search))
    }

    /// Returns the first part of the key in the page token. It is empty for the first page.
    pub(super) fn start(&self) -> &str {
        self.after
            .iter()
            .flatten()
            .next()
            .map_or("", String::as_str)
    }

    /// Merges the same page of several lists. Each comes with whether it has a further page.
    pub(super) fn merge<T: Message>(
        &self,
        pages: Vec<(Vec<T>, bool)>,
        key: impl Fn(&T) -> String,
    ) -> (Vec<T>, String) {
        // Beyond the end of an unfinished list, its next entries would be skipped.
        let unfinished = pages.iter().filter(|(_, has_more)| *has_more);
        let end = unfinished
            .filter_map(|(page, _)| page.last().map(&key))
            .min()
            .map(|key| vec![key]);
        let entries = pages.into_iter().flat_map(|(page, _)| page);
        let sorted: BTreeMap<_, _> = entries.map(|entry| (vec![key(&entry)], entry)).collect();
        let (taken, token) = self.take(
            sorted
                .into_iter()
                .take_while(|(key, _)| end.as_ref().is_none_or(|end| key <= end)),
        );
        match end {
            Some(end) if token.is_empty() => (taken, encode(&end)),
            _ => (taken, token),
        }
    }

    /// Whether an entry's sort key is greater than the key in the page token. The list must be in
    /// ascending key order.
    pub(super) fn is_after(&self, key: &[&str]) -> bool {
        let Some(after) = &self.after else {
            return true;
        };
        key.iter()
            .copied()
            .cmp(after.iter().map(String::as_str))
            .is_gt()
    }

    /// Collects entries until the page is full. Also returns the next page's token, which is empty
    /// after the last page.
    pub(super) fn take<T: Message>(
        &self,
        entries: impl Iterator<Item = (Vec<String>, T)>,
    ) -> (Vec<T>, String) {
        let mut taken = Vec::new();
        let mut bytes = 0;
        let mut last: Option<Vec<String>> = None;
        for (key, entry) in entries {
            bytes += entry.encoded_len();
            let is_full = taken.len() == self.entries_max || bytes > BYTES_MAX;
            if let Some(last) = last.as_ref()
                && is_full
            {
                return (taken, encode(last));
            }
            taken.push(entry);
            last = Some(key);
        }
        (taken, String::new())
    }
}

fn encode(key: &[String]) -> String {
    URL_SAFE_NO_PAD.encode(key.join(&SEPARATOR.to_string()))
}

fn decode(token: &str) -> Result<Vec<String>, Status> {
    let wrong = || Status::invalid_argument("the page token is not one that this service gave out");
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| wrong())?;
    let text = String::from_utf8(bytes).map_err(|_| wrong())?;
    Ok(text.split(SEPARATOR).map(str::to_owned).collect())
}

/// Fuzz target `admin_page`: decodes a page request and follows the tokens to the end. The first
/// byte is the number of entries.
///
/// # Panics
/// Panics if an entry is skipped, duplicated or out of order.
#[cfg(feature = "fuzzing")]
pub fn check_page(bytes: &[u8]) {
    let Some((count, bytes)) = bytes.split_first() else {
        return;
    };
    let Ok(page) = proto::Page::decode(bytes) else {
        return;
    };
    let Ok(first) = Pager::new(Some(&page)) else {
        return;
    };
    let names: Vec<String> = (0..*count).map(|n| format!("{:02x}", n / 2)).collect();
    let keys = || {
        names
            .iter()
            .enumerate()
            .map(|(n, name)| vec![name.clone(), format!("{n:03}")])
    };
    let parts = |key: &[String]| [key[0].clone(), key[1].clone()];
    let wanted: Vec<_> = keys()
        .filter(|key| first.is_after(&[&key[0], &key[1]]))
        .map(|key| parts(&key))
        .collect();
    let mut listed = Vec::new();
    let mut pager = first;
    loop {
        let rest = keys().filter(|key| pager.is_after(&[&key[0], &key[1]]));
        let rest = rest.map(|key| {
            let room = proto::Room {
                name: key[0].clone(),
                sid: key[1].clone(),
                ..proto::Room::default()
            };
            (key, room)
        });
        let (taken, token) = pager.take(rest);
        assert!(
            token.is_empty() || !taken.is_empty(),
            "no page is empty but the last"
        );
        listed.extend(taken.into_iter().map(|room| [room.name, room.sid]));
        if token.is_empty() {
            break;
        }
        let next = proto::Page {
            token,
            ..page.clone()
        };
        pager = Pager::new(Some(&next)).expect("our own token");
    }
    assert_eq!(listed, wanted);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(names: &[String]) -> Vec<(Vec<String>, proto::Room)> {
        names
            .iter()
            .map(|name| {
                let room = proto::Room {
                    name: name.clone(),
                    metadata: "x".repeat(100_000),
                    ..proto::Room::default()
                };
                (vec![name.clone()], room)
            })
            .collect()
    }

    fn pages(names: &[String], size: u32) -> Vec<Vec<String>> {
        let mut pages = Vec::new();
        let mut token = String::new();
        loop {
            let pager = Pager::new(Some(&proto::Page {
                size,
                token,
                search: String::new(),
            }))
            .expect("is valid");
            let rest = entries(names)
                .into_iter()
                .filter(|(key, _)| pager.is_after(&[key[0].as_str()]));
            let (page, next) = pager.take(rest);
            pages.push(page.into_iter().map(|room| room.name).collect());
            if next.is_empty() {
                return pages;
            }
            token = next;
        }
    }

    #[test]
    fn merged_pages_skip_no_entry_of_a_list_that_ended_its_page_early() {
        let rooms = |names: &str| {
            Vec::from_iter(names.chars().map(|name| proto::Room {
                name: name.into(),
                ..Default::default()
            }))
        };
        let pager = Pager::new(None).expect("is valid");
        let merge = |has_more| {
            pager.merge(
                vec![(rooms("ac"), has_more), (rooms("bce"), false)],
                |room| room.name.clone(),
            )
        };
        assert_eq!(merge(true), (rooms("abc"), encode(&["c".into()])));
        assert_eq!(merge(false), (rooms("abce"), String::new()));
    }

    #[test]
    fn pagination_returns_every_entry_exactly_once() {
        let names: Vec<String> = (0..50).map(|number| format!("room {number:02}")).collect();
        for size in [1, 7, 50] {
            let pages = pages(&names, size);
            assert!(pages.iter().all(|page| page.len() <= size as usize));
            assert_eq!(pages.concat(), names);
        }
        // With the default page size, the byte limit applies: a page holds 20 entries of 100 kB.
        assert_eq!(pages(&names, 0).len(), 3);
        assert_eq!(pages(&[], 0), [Vec::<String>::new()]);
    }

    #[test]
    fn malformed_page_token_is_rejected() {
        let page = proto::Page {
            search: String::new(),
            size: 0,
            token: "not a token!".to_owned(),
        };
        assert!(Pager::new(Some(&page)).is_err());
    }
}
