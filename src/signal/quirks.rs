//! Clients whose descriptions promise more than they do well, as LiveKit has found them.
//!
//! Sessions ask once, when they learn what their client is; the engine and the list of codecs that a
//! client may publish with follow the answer.

use flotilla_model::media::Quirks;
use flotilla_model::participant::Client;
use livekit_protocol::client_info::{Capability, Sdk};

/// Phones whose H.264 others cannot decode.
const NO_H264: [&str; 1] = ["xiaomi 2201117ti"];

/// Whether a client is built on LiveKit's Rust SDK.
pub(crate) fn has_rust_core(client: &Client) -> bool {
    let sdks = [Sdk::Rust, Sdk::Python, Sdk::Node, Sdk::Cpp, Sdk::Unity];
    sdks.iter().any(|sdk| client.sdk == *sdk as i32)
}

/// What to heed with a client. `device`: its model; empty if it is not known, as after a takeover.
#[must_use]
pub fn quirks(client: &Client, device: &str) -> Quirks {
    let browser = client.browser.to_ascii_lowercase();
    let os = client.os.to_ascii_lowercase();
    let is_firefox = browser.contains("firefox");
    let is_android = os == "android";
    let has_weak_h264 = NO_H264.contains(&device.to_ascii_lowercase().as_str());
    Quirks {
        no_red: is_firefox || browser.contains("safari"),
        no_h264: is_android && has_weak_h264 || is_firefox && (is_android || os == "linux"),
        // The WebRTC library of that SDK keeps one list of codecs for a whole connection.
        forgets_codecs: client.sdk == Sdk::Go as i32,
        no_packet_trailer: !client
            .capabilities
            .contains(&(Capability::CapPacketTrailer as i32)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_known_by_what_they_say_of_themselves() {
        let quirks = |sdk: Sdk, os: &str, browser: &str, device: &str| {
            let client = Client {
                sdk: sdk as i32,
                os: os.to_owned(),
                browser: browser.to_owned(),
                ..Client::default()
            };
            let found = quirks(&client, device);
            (found.no_red, found.no_h264, found.forgets_codecs)
        };
        let plain = (false, false, false);
        assert_eq!(quirks(Sdk::Js, "Linux", "Chrome", ""), plain);
        assert_eq!(quirks(Sdk::Android, "android", "", "Pixel 9"), plain);
        assert_eq!(quirks(Sdk::Js, "macOS", "Safari", ""), (true, false, false));
        assert_eq!(
            quirks(Sdk::Js, "macOS", "Firefox", ""),
            (true, false, false)
        );
        assert_eq!(quirks(Sdk::Js, "Linux", "Firefox", ""), (true, true, false));
        let phone = quirks(Sdk::Android, "android", "", "Xiaomi 2201117TI");
        assert_eq!(phone, (false, true, false));
        assert_eq!(quirks(Sdk::Go, "", "", ""), (false, false, true));
    }
}
