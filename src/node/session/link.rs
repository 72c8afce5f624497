//! How a session's task reaches its client.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_signal::connect::HttpError;
use flotilla_signal::whip;
use tokio::sync::oneshot;

use crate::inbox::HttpResponder;
use crate::inbox::connection::Connection;

/// Maximum time from accepting a join to completing the WebSocket upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of a WHIP or WHEP client's requests that wait for a response.
const REQUESTS_MAX: usize = 16;

/// The state of the connection to the client.
pub(super) enum Link {
    /// The HTTP handler waits for the result of the join.
    Admitting(oneshot::Sender<Result<(), HttpError>>),
    /// The client is admitted, and its WebSocket is not open yet.
    Upgrading {
        deadline: Instant,
        /// Responses to send once it is open.
        early: Vec<Bytes>,
    },
    /// The WebSocket is open.
    Open(Connection),
    /// The client has no WebSocket, and may resume.
    Closed {
        /// Id of the last connection, or 0. A `Leave` request may still arrive from it.
        last: u64,
    },
    /// The client uses WHIP or WHEP.
    Http(Requests),
}

/// The HTTP requests that wait for a response.
#[derive(Default)]
pub(super) struct Requests {
    waiting: BTreeMap<u32, HttpResponder>,
    last_id: u32,
}

impl Link {
    pub(super) fn upgrading(now: Instant) -> Self {
        Self::Upgrading {
            deadline: now + UPGRADE_TIMEOUT,
            early: Vec::new(),
        }
    }

    /// Returns the link of a client whose POST waits at `responder`.
    pub(super) fn http(responder: HttpResponder) -> Self {
        Self::Http(Requests {
            waiting: [(0, responder)].into(),
            last_id: 0,
        })
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Upgrading { deadline, .. } => Some(*deadline),
            _ => None,
        }
    }

    /// Takes the WebSocket, if it is open.
    pub(super) fn take_connection(&mut self) -> Option<Connection> {
        let Self::Open(connection) = self else {
            return None;
        };
        let connection = connection.clone();
        *self = Self::Closed {
            last: connection.id(),
        };
        Some(connection)
    }

    /// Closes the WebSocket, if it is open.
    pub(super) fn close(&mut self) {
        if let Some(connection) = self.take_connection() {
            connection.close();
        }
    }

    /// Passes the result of the join to the HTTP handler, if it waits. Returns whether it got it.
    pub(super) fn admit(&mut self, result: Result<(), HttpError>) -> Option<bool> {
        match std::mem::replace(self, Self::Closed { last: 0 }) {
            Self::Admitting(handler) => Some(handler.send(result).is_ok()),
            other => {
                *self = other;
                None
            }
        }
    }

    /// Stores a PATCH request and returns its id, or refuses it.
    pub(super) fn add_request(&mut self, responder: HttpResponder) -> Option<u32> {
        let refusal = match self {
            Self::Http(Requests { waiting, last_id }) => {
                waiting.retain(|_, responder| !responder.is_closed());
                if waiting.len() < REQUESTS_MAX {
                    *last_id = last_id.checked_add(1).unwrap_or(1);
                    waiting.insert(*last_id, responder);
                    return Some(*last_id);
                }
                HttpError::new(429, "too many requests for this session")
            }
            _ => HttpError::new(404, "this participant does not use WHIP or WHEP"),
        };
        // The client may have gone.
        let _ = responder.send(Err(refusal));
        None
    }

    /// Responds to the HTTP request `id`, if it still waits.
    pub(super) fn respond(&mut self, id: u32, result: Result<whip::Response, HttpError>) {
        if let Self::Http(requests) = self
            && let Some(responder) = requests.waiting.remove(&id)
        {
            // A client that has gone never connects, and its session times out.
            let _ = responder.send(result);
        }
    }
}
