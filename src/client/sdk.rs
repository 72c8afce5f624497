//! The differences between LiveKit's SDKs during a resume, as read in their source.

/// The SDK that a client reports and imitates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sdk {
    /// The Rust SDK 0.10.
    Rust,
    /// The Python SDK 1.3.
    Python,
    /// The Android SDK 2.27.
    Android,
    /// The Swift SDK 2.16.
    Swift,
    /// The Flutter SDK 2.11.
    Flutter,
    /// The Go SDK 2.19.
    Go,
}

impl Sdk {
    /// One SDK of each behaviour.
    pub const DISTINCT: [Self; 5] = [
        Self::Rust,
        Self::Android,
        Self::Swift,
        Self::Flutter,
        Self::Go,
    ];

    /// Returns the query parameters that describe the SDK.
    pub(crate) const fn query(self) -> &'static str {
        match self {
            Self::Rust => "protocol=16&sdk=rust&version=0.10.0",
            Self::Python => "protocol=16&sdk=python&version=1.3.0",
            Self::Android => "protocol=13&sdk=android&version=2.27.0&os=android",
            Self::Swift => "protocol=16&sdk=swift&version=2.16.0&os=iOS",
            Self::Flutter => "protocol=16&sdk=flutter&version=2.11.0&os=android",
            Self::Go => "protocol=16&sdk=go&version=2.19.0",
        }
    }

    /// Whether `SyncState` has the data channels of the subscriber connection.
    pub(crate) const fn lists_subscriber_channels(self) -> bool {
        !matches!(self, Self::Android | Self::Swift | Self::Flutter)
    }

    /// Whether `SyncState` waits for the subscriber connection, and so for the server's offer.
    pub(crate) const fn syncs_once_connected(self) -> bool {
        matches!(self, Self::Swift | Self::Go)
    }

    /// Whether the SDK reports the numbers of received messages, and drops repeated ones.
    #[must_use]
    pub const fn tracks_received(self) -> bool {
        !matches!(self, Self::Go)
    }

    /// Whether the SDK takes a WebSocket close frame for mere silence.
    pub(crate) const fn ignores_close_frame(self) -> bool {
        matches!(self, Self::Android | Self::Swift)
    }
}
