//! The port of the embedded bus. Each connection has a task, which drives a `flotilla_signal::resp::Connection`.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use flotilla_net::tcp::Port;
use flotilla_net::tcp::stream::{Phase, Stream};
use flotilla_signal::resp::{self, Action, Connection, Frame, Violation};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};
use tracing::{info, warn};

use super::broker::Subscriber;
use super::{Bus, Runner, lock};
use crate::clock::sleep_until;

const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a closing connection to take its last replies.
const LINGER: Duration = Duration::from_secs(1);
/// For how many seconds a node must be unfit before it closes its connections. By then an election is over,
/// and a load balancer has noticed.
const UNFIT_SECONDS: u32 = 4;
const READ_BYTES: usize = 4096;

impl Runner {
    /// Serves workers until the task is dropped. A node that drains or is cut off closes their connections once,
    /// so that they move to another node. A worker that knows no other node may return.
    pub async fn serve_port(self, mut port: Port, password: String) {
        let mut connections = JoinSet::new();
        let mut seconds = interval(Duration::from_secs(1));
        let mut unfit_seconds = 0u32;
        loop {
            tokio::select! {
                stream = port.accept() => { let _ = connections.spawn(serve(self.bus.clone(), stream, Connection::new(&password))); }
                Some(_) = connections.join_next() => {}
                _ = seconds.tick() => {
                    unfit_seconds = if self.is_fit() { 0 } else { unfit_seconds.saturating_add(1) };
                    if unfit_seconds == UNFIT_SECONDS && !connections.is_empty() {
                        info!("closing the workers' connections, because this node drains or has no quorum");
                        connections.abort_all();
                    }
                }
            }
        }
    }
}

/// A connection whose subscriptions end when it is dropped.
struct Client {
    bus: Bus,
    connection: Connection,
    subscriber: Subscriber,
}

impl Drop for Client {
    fn drop(&mut self) {
        lock(&self.bus.0.broker).unsubscribe(&self.subscriber, self.connection.channels());
    }
}

async fn serve(bus: Bus, stream: Stream, connection: Connection) {
    let activity = stream.activity().clone();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (subscriber, mut unread) = Subscriber::new();
    let overflow = subscriber.overflow.clone();
    let mut client = Client {
        bus: bus.clone(),
        connection,
        subscriber,
    };
    let read = async move {
        let mut input = BytesMut::new();
        let mut authenticate_by = Some(Instant::now() + AUTHENTICATION_TIMEOUT);
        loop {
            input.reserve(READ_BYTES);
            tokio::select! {
                read = reader.read_buf(&mut input) => if !matches!(read, Ok(1..)) { return },
                () = sleep_until(authenticate_by) => return,
            }
            match client.handle_input(&mut input).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => {
                    return client.subscriber.send(resp::encode(&resp::OK));
                }
                Err(violation) => return client.refuse(violation),
            }
            if client.connection.is_authenticated() && authenticate_by.take().is_some() {
                // This protects the connection from eviction.
                activity.enter(Phase::Request);
            }
        }
    };
    let mut write = std::pin::pin!(async {
        while let Some((bytes, _permit)) = unread.recv().await
            && writer.write_all(&bytes).await.is_ok()
        {}
    });
    tokio::select! {
        // The end of `read` drops the queue's senders, so `write` ends after the last reply, such as an error.
        () = read => { let _ = timeout(LINGER, write).await; }
        () = &mut write => {}
        () = overflow.notified() => {
            bus.discard("slow_reader");
            warn!("closed a connection to the worker bus, because it does not read its messages");
        }
    }
}

impl Client {
    async fn handle_input(&mut self, input: &mut BytesMut) -> Result<ControlFlow<()>, Violation> {
        while let Some(action) = self.connection.poll(input)? {
            let Self {
                bus, subscriber, ..
            } = &self;
            match action {
                Action::Quit => return Ok(ControlFlow::Break(())),
                Action::Reply(reply) => subscriber.send(reply),
                Action::Subscribe(channels, reply) => {
                    // The lock covers both steps. So the confirmation precedes the channel's first message, and the
                    // worker misses no message after it.
                    let mut broker = lock(&bus.0.broker);
                    subscriber.send(reply);
                    broker.subscribe(subscriber, channels);
                }
                Action::Unsubscribe(channels, reply) => {
                    // The subscription ends first, so that no message of these channels follows the confirmation.
                    lock(&bus.0.broker).unsubscribe(subscriber, &channels);
                    subscriber.send(reply);
                }
                Action::Publish(channel, payload) => subscriber.send(resp::encode(
                    &Frame::Integer(bus.publish(channel, payload) as i64),
                )),
                Action::Lock(key, lifetime) => {
                    subscriber.send(resp::encode(&if bus.acquire(key, lifetime).await {
                        resp::OK
                    } else {
                        Frame::Null
                    }))
                }
            }
            // Most commands never wait. Without this yield, a long pipeline would delay other tasks and this
            // connection's writer.
            tokio::task::consume_budget().await;
        }
        Ok(ControlFlow::Continue(()))
    }

    fn refuse(&self, violation: Violation) {
        self.bus.discard(match violation {
            Violation::WrongPassword => "wrong_password",
            Violation::TooLarge => "too_large",
            Violation::Malformed => "malformed",
        });
        warn!(%violation, "closed a connection to the worker bus");
        self.subscriber
            .send(resp::encode(&Frame::Error(&violation.to_string())));
    }
}
