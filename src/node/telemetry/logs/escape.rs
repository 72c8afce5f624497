//! Escapes control characters in log output to prevent log injection.
//!
//! Room names, identities and error texts can contain client input. Escaping after the text or JSON
//! formatter keeps each event on one line.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, Write};

/// A writer that escapes control characters. Each `write` call must contain one whole event.
pub(super) struct EscapingWriter<W> {
    inner: W,
    /// Whether to let ANSI colour codes through. This is safe because the log formatter escapes
    /// ANSI codes inside logged values.
    coloured: bool,
}

impl<W> EscapingWriter<W> {
    pub(super) fn new(inner: W, coloured: bool) -> Self {
        Self { inner, coloured }
    }
}

impl<W: Write> Write for EscapingWriter<W> {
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

/// Escapes control characters as JSON does, except tabs and a trailing newline.
fn one_line(text: &str, coloured: bool) -> Cow<'_, str> {
    let body = text.strip_suffix('\n').unwrap_or(text);
    let is_unsafe = |c: char| match c {
        '\t' => false,
        '\u{1b}' => !coloured,
        // Unicode line separators and bidirectional controls.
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

    /// Logs `name` as a field, in a span and in the message text. Returns the log output.
    fn logged(name: &str, json: bool) -> String {
        let log = Log::default();
        let to = log.clone();
        let logs =
            tracing_subscriber::fmt().with_writer(move || EscapingWriter::new(to.clone(), false));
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
    fn line_breaks_in_participant_names_are_escaped_in_log_output() {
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
    fn plain_text_and_colour_codes_are_not_escaped() {
        let plain = "room \"Küche\"\tis open\n";
        assert!(matches!(one_line(plain, false), Cow::Borrowed(_)));
        assert_eq!(
            one_line("\u{1b}[32mok\u{1b}[0m\n", true),
            "\u{1b}[32mok\u{1b}[0m\n"
        );
        assert_eq!(one_line("a\nb\n", true), "a\\nb\n");
    }
}
