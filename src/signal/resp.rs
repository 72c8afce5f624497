//! The server side of a connection to the embedded worker bus: the few RESP2 commands that LiveKit's workers send.
//!
//! `flotilla-node` feeds the received bytes to [`Connection`], and executes each [`Action`] in order.
//! `HELLO` and `CLIENT` get an error, upon which go-redis uses RESP2. See <https://redis.io/docs/latest/develop/reference/protocol-spec/>.

use std::collections::BTreeSet;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Digest, SHA256, digest};
use bytes::{Buf as _, Bytes, BytesMut};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::encode::encode_borrowed;
pub use redis_protocol::resp2::types::BorrowedFrame as Frame;
use redis_protocol::resp2::types::OwnedFrame;
use thiserror::Error;

/// Maximum size of a command, in bytes.
const COMMAND_BYTES_MAX: usize = 2 << 20;
/// Maximum size of all commands before the client has authenticated.
const UNAUTHENTICATED_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a line that announces a length.
const HEADER_BYTES_MAX: usize = 24;
/// Maximum length of a channel's name or a key.
const NAME_BYTES_MAX: usize = 1024;
/// Maximum number of channels per connection. A SIP worker has two for each call.
const CHANNELS_MAX: usize = 32_768;
/// Maximum lifetime of a key. psrpc asks for 5 s.
const LIFETIME_MAX: Duration = Duration::from_secs(60);

/// What a command asks of the node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Sends these bytes.
    Reply(Bytes),
    /// Starts to deliver the channels' messages, after the reply.
    Subscribe(Vec<String>, Bytes),
    /// Stops the delivery, and sends the reply.
    Unsubscribe(Vec<String>, Bytes),
    /// Publishes a payload on a channel. The reply is a number of receivers.
    Publish(String, Bytes),
    /// Sets a key for this long, unless it is set. The reply is [`OK`] or null.
    Lock(String, Duration),
    /// Replies [`OK`], and closes the connection.
    Quit,
}

/// Why the connection must close. `Display` gives the error reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Violation {
    /// Closing makes each guess cost a connection.
    #[error("WRONGPASS this is not the password of worker_bus")]
    WrongPassword,
    /// The command exceeds a size limit.
    #[error("ERR the command is too large")]
    TooLarge,
    /// The bytes are no command.
    #[error("ERR a command must be an array of bulk strings")]
    Malformed,
}

/// The reply for a success.
pub const OK: Frame<'_> = Frame::SimpleString(b"OK");

/// Returns the bytes of a reply.
#[must_use]
pub fn encode(frame: &Frame<'_>) -> Bytes {
    let mut bytes = vec![0; frame.encode_len(false)];
    let length =
        encode_borrowed(&mut bytes, frame, false).expect("the buffer has the frame's length");
    bytes.truncate(length);
    bytes.into()
}

/// Returns the bytes that deliver a payload to a subscriber.
#[must_use]
pub fn delivery(channel: &str, payload: &[u8]) -> Bytes {
    encode(&Frame::Array(
        &[b"message", channel.as_bytes(), payload].map(Frame::BulkString),
    ))
}

/// The state of one client's connection.
pub struct Connection {
    password: Digest,
    is_authenticated: bool,
    channels: BTreeSet<String>,
    /// The arguments so far of the command being read.
    arguments: Vec<Vec<u8>>,
    /// The number of arguments that it has announced. 0 between commands.
    expected: usize,
    bytes: usize,
}

impl Connection {
    /// Creates a connection that accepts `password` with any user name.
    #[must_use]
    pub fn new(password: &str) -> Self {
        Self {
            password: digest(&SHA256, password.as_bytes()),
            is_authenticated: false,
            channels: BTreeSet::new(),
            arguments: Vec::new(),
            expected: 0,
            bytes: 0,
        }
    }

    /// Whether the client has sent the password.
    #[must_use]
    pub const fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    /// Returns the subscribed channels.
    #[must_use]
    pub const fn channels(&self) -> &BTreeSet<String> {
        &self.channels
    }

    /// Consumes the next command of `input`. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// See [`Violation`].
    pub fn poll(&mut self, input: &mut BytesMut) -> Result<Option<Action>, Violation> {
        let bytes_max = if self.is_authenticated {
            COMMAND_BYTES_MAX
        } else {
            UNAUTHENTICATED_BYTES_MAX
        };
        while self.expected == 0 {
            let Some((count, consumed)) = header(input, b'*', CHANNELS_MAX + 1)? else {
                return Ok(None);
            };
            self.expected = count;
            // Before the password, all commands count together, which also bounds their replies.
            self.bytes = consumed + if self.is_authenticated { 0 } else { self.bytes };
            input.advance(consumed);
        }
        // One argument at a time keeps the work linear, and refuses a large one before it arrives.
        while self.arguments.len() < self.expected {
            let left = bytes_max
                .checked_sub(self.bytes)
                .ok_or(Violation::TooLarge)?;
            if header(input, b'$', left)?.is_none() {
                return Ok(None);
            }
            match decode(input) {
                Ok(None) => return Ok(None),
                Ok(Some((OwnedFrame::BulkString(argument), consumed))) => {
                    self.arguments.push(argument);
                    self.bytes += consumed;
                    input.advance(consumed);
                }
                _ => return Err(Violation::Malformed),
            }
        }
        self.expected = 0;
        let command = std::mem::take(&mut self.arguments);
        self.execute(&command[0].to_ascii_lowercase(), &command[1..])
            .map(Some)
    }

    fn execute(&mut self, verb: &[u8], arguments: &[Vec<u8>]) -> Result<Action, Violation> {
        let reply = |frame| Action::Reply(encode(&frame));
        let action = match (verb, arguments) {
            (b"auth", [password] | [_, password]) => {
                verify_slices_are_equal(digest(&SHA256, password).as_ref(), self.password.as_ref())
                    .or(Err(Violation::WrongPassword))?;
                self.is_authenticated = true;
                Some(reply(OK))
            }
            (b"hello", _) => None,
            _ if !self.is_authenticated => Some(reply(Frame::Error(
                "NOAUTH set the worker's redis.password to the password of worker_bus",
            ))),
            (b"ping", [] | [_]) => Some(Action::Reply(self.pong(arguments.first()))),
            (b"select", [_]) => Some(reply(OK)),
            (b"quit", []) => Some(Action::Quit),
            (b"publish", [channel, payload]) => {
                name(channel).map(|channel| Action::Publish(channel, payload.clone().into()))
            }
            (b"set", [key, _, options @ ..]) => name(key)
                .zip(lifetime(options))
                .map(|(key, lifetime)| Action::Lock(key, lifetime)),
            (b"subscribe", [_, ..]) => names(arguments).map(|channels| {
                let reply = self.confirm(verb, &channels, |all, one| all.insert(one.clone()));
                Action::Subscribe(channels, reply)
            }),
            (b"unsubscribe", _) => names(arguments).map(|mut channels| {
                if channels.is_empty() {
                    channels.extend(self.channels.iter().cloned());
                }
                let reply = self.confirm(verb, &channels, |all, one| all.remove(one));
                Action::Unsubscribe(channels, reply)
            }),
            _ => None,
        };
        if self.channels.len() > CHANNELS_MAX {
            return Err(Violation::TooLarge);
        }
        Ok(action.unwrap_or_else(|| {
            reply(Frame::Error(
                "ERR unknown command or arguments: this port serves only LiveKit's workers",
            ))
        }))
    }

    fn pong(&self, text: Option<&Vec<u8>>) -> Bytes {
        let echo = Frame::BulkString(text.map_or(&[], Vec::as_slice));
        match text {
            _ if !self.channels.is_empty() => {
                encode(&Frame::Array(&[Frame::BulkString(b"pong"), echo]))
            }
            Some(_) => encode(&echo),
            None => encode(&Frame::SimpleString(b"PONG")),
        }
    }

    /// Applies `change` for each channel, and returns one confirmation for each.
    fn confirm(
        &mut self,
        verb: &[u8],
        channels: &[String],
        change: fn(&mut BTreeSet<String>, &String) -> bool,
    ) -> Bytes {
        let confirmation = |channel, count: usize| {
            encode(&Frame::Array(&[
                Frame::BulkString(verb),
                channel,
                Frame::Integer(count as i64),
            ]))
        };
        if channels.is_empty() {
            return confirmation(Frame::Null, 0);
        }
        channels
            .iter()
            .flat_map(|channel| {
                change(&mut self.channels, channel);
                confirmation(Frame::BulkString(channel.as_bytes()), self.channels.len())
            })
            .collect()
    }
}

/// Reads a line of `marker` and a length. Returns that length and the line's own, once the line is complete.
fn header(
    input: &[u8],
    marker: u8,
    length_max: usize,
) -> Result<Option<(usize, usize)>, Violation> {
    let Some(end) = input
        .iter()
        .take(HEADER_BYTES_MAX)
        .position(|byte| *byte == b'\n')
    else {
        return if input.len() < HEADER_BYTES_MAX {
            Ok(None)
        } else {
            Err(Violation::Malformed)
        };
    };
    match input[..end]
        .strip_prefix(&[marker])
        .and_then(|rest| number(rest.strip_suffix(b"\r")?))
    {
        Some(length) if length <= length_max as u64 => Ok(Some((length as usize, end + 1))),
        Some(_) => Err(Violation::TooLarge),
        None => Err(Violation::Malformed),
    }
}

fn number(digits: &[u8]) -> Option<u64> {
    str::from_utf8(digits).ok()?.parse().ok()
}

fn name(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes)
        .ok()
        .filter(|name| name.len() <= NAME_BYTES_MAX)
        .map(str::to_owned)
}

fn names(arguments: &[Vec<u8>]) -> Option<Vec<String>> {
    arguments.iter().map(|one| name(one)).collect()
}

/// Reads the options of `SET`, which must be `NX` and one of `EX` and `PX`.
fn lifetime(options: &[Vec<u8>]) -> Option<Duration> {
    let (unit, count) = match options {
        [unit, count, mode] | [mode, unit, count] if mode.eq_ignore_ascii_case(b"nx") => {
            (unit, number(count)?)
        }
        _ => return None,
    };
    let lifetime = match &unit.to_ascii_lowercase()[..] {
        b"ex" => Duration::from_secs(count),
        b"px" => Duration::from_millis(count),
        _ => return None,
    };
    (lifetime <= LIFETIME_MAX).then_some(lifetime)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends the words of `command` one byte at a time.
    fn send(connection: &mut Connection, command: &str) -> Result<Action, Violation> {
        let words: Vec<_> = command
            .split(' ')
            .map(|word| Frame::BulkString(word.as_bytes()))
            .collect();
        let mut input = BytesMut::new();
        let mut actions = Vec::new();
        for byte in encode(&Frame::Array(&words)) {
            input.extend([byte]);
            actions.extend(connection.poll(&mut input)?);
        }
        assert!(input.is_empty() && actions.len() == 1, "{command}");
        Ok(actions.remove(0))
    }

    #[test]
    fn only_a_client_with_the_password_uses_the_bus() {
        let mut connection = Connection::new("right");
        for (command, start) in [
            ("hello 3 auth default right", "-ERR"),
            ("publish a b", "-NOAUTH"),
            ("subscribe a", "-NOAUTH"),
            ("set k 1 ex 5 nx", "-NOAUTH"),
            ("AUTH right", "+OK"),
            ("get k", "-ERR"),
            ("set k 1", "-ERR"),
            ("set k 1 ex 61 nx", "-ERR"),
            ("ping", "+PONG"),
        ] {
            assert!(
                matches!(send(&mut connection, command), Ok(Action::Reply(reply)) if reply.starts_with(start.as_bytes())),
                "{command}"
            );
        }
        for (command, action) in [
            ("publish a b", Action::Publish("a".into(), "b".into())),
            (
                "set k 1 ex 5 nx",
                Action::Lock("k".into(), Duration::from_secs(5)),
            ),
            (
                "SET k 1 NX PX 5",
                Action::Lock("k".into(), Duration::from_millis(5)),
            ),
            (
                "subscribe a",
                Action::Subscribe(
                    vec!["a".into()],
                    "*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n".into(),
                ),
            ),
            (
                "ping",
                Action::Reply("*2\r\n$4\r\npong\r\n$0\r\n\r\n".into()),
            ),
            (
                "unsubscribe",
                Action::Unsubscribe(
                    vec!["a".into()],
                    "*3\r\n$11\r\nunsubscribe\r\n$1\r\na\r\n:0\r\n".into(),
                ),
            ),
        ] {
            assert_eq!(send(&mut connection, command), Ok(action));
        }
        assert_eq!(
            send(&mut connection, "auth wrong"),
            Err(Violation::WrongPassword)
        );
    }

    #[test]
    fn bad_command_is_refused_at_its_header() {
        for (input, violation) in [
            ("*1\r\n$5000\r\n", Violation::TooLarge),
            ("*40000\r\n", Violation::TooLarge),
            ("*1\r\n:1\r\n", Violation::Malformed),
            ("GET / HTTP/1.1\r\n", Violation::Malformed),
        ] {
            assert_eq!(
                Connection::new("right").poll(&mut input.into()),
                Err(violation),
                "{input}"
            );
        }
    }
}
