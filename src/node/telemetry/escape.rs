//! One event, one line: control characters in what is logged are escaped on their way out.
//!
//! Names of rooms and participants come from clients, and error texts quote what clients sent. Here, below the
//! formatters of text and JSON alike, none of them can end a line and begin another one.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, Write};

/// A writer for formatted events, each given in one piece.
pub(super) struct Lines<W> {
    inner: W,
    /// The formatter colours its text, so escape sequences are its own: it escapes those in values.
    coloured: bool,
}

impl<W> Lines<W> {
    pub(super) fn new(inner: W, coloured: bool) -> Self {
        Self { inner, coloured }
    }
}

impl<W: Write> Write for Lines<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let line = one_line(&text, self.coloured);
        self.inner.write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The text with its control characters escaped as JSON does it; only a line break at the end stays.
fn one_line(text: &str, coloured: bool) -> Cow<'_, str> {
    let body = text.strip_suffix('\n').unwrap_or(text);
    let is_unsafe = |c: char| match c {
        '\t' => false,
        '\u{1b}' => !coloured,
        // Separators that some viewers break lines at, and marks that change the direction of text.
        '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        _ => c.is_control(),
    };
    if !body.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut line = String::with_capacity(text.len() + 16);
    for c in body.chars() {
        match c {
            '\n' => line.push_str("\\n"),
            '\r' => line.push_str("\\r"),
            _ if is_unsafe(c) => {
                let _ = write!(line, "\\u{:04x}", u32::from(c));
            }
            _ => line.push(c),
        }
    }
    line.push_str(&text[body.len()..]);
    Cow::Owned(line)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("one thread").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// What is logged when a client chooses `name`: as a field, in a span and in a message.
    fn logged(name: &str, json: bool) -> String {
        let log = Log::default();
        let to = log.clone();
        let logs = tracing_subscriber::fmt().with_writer(move || Lines::new(to.clone(), false));
        let log_names = || {
            let _span = tracing::info_span!("session", room = %name).entered();
            tracing::info!(participant = %name, quoted = ?name, "joined {name}");
        };
        if json {
            let logs = logs.json().flatten_event(true).finish();
            tracing::subscriber::with_default(logs, log_names);
        } else {
            tracing::subscriber::with_default(logs.with_ansi(false).finish(), log_names);
        }
        let bytes = log.0.lock().expect("one thread").clone();
        String::from_utf8(bytes).expect("text")
    }

    #[test]
    fn no_name_forges_a_line() {
        for line_break in [
            "\n",
            "\r",
            "\r\n",
            "\u{85}",
            "\u{2028}",
            "\u{b}",
            "\u{1b}[2K",
        ] {
            let name = format!("a{line_break}2026-12-19T00:00:00Z ERROR forged");
            for json in [false, true] {
                let log = logged(&name, json);
                let body = log.strip_suffix('\n').expect("ends with a line break");
                assert!(body.contains("forged"), "{log}");
                let is_clean = |c: char| !c.is_control() && !matches!(c, '\u{2028}' | '\u{2029}');
                assert!(body.chars().all(is_clean), "{json} {log:?}");
                if json {
                    let event: serde_json::Value = serde_json::from_str(body).expect("JSON");
                    assert_eq!(event["participant"], name.as_str());
                }
            }
        }
    }

    #[test]
    fn plain_lines_and_colours_pass_as_they_are() {
        let plain = "room \"Küche\"\tis open\n";
        assert!(matches!(one_line(plain, false), Cow::Borrowed(_)));
        assert_eq!(
            one_line("\u{1b}[32mok\u{1b}[0m\n", true),
            "\u{1b}[32mok\u{1b}[0m\n"
        );
        assert_eq!(one_line("a\nb\n", true), "a\\nb\n");
    }
}
