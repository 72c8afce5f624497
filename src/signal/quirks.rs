//! Workarounds for old protocol versions and for codecs that clients mishandle, following LiveKit.
//!
//! A session determines its client's quirks once. They configure the media engine and restrict the
//! codecs that the client may publish.

use flotilla_model::media::{CandidateDelivery, Quirks};
use flotilla_model::participant::Client;
use livekit_protocol::ClientInfo;
use livekit_protocol::client_info::{Capability, Sdk};

/// Device models on which H.264 publishing is disabled for compatibility.
const NO_H264: [&str; 1] = ["xiaomi 2201117ti"];

/// Whether a client is built on LiveKit's Rust SDK.
pub(crate) fn has_rust_core(client: &Client) -> bool {
    let sdks = [Sdk::Rust, Sdk::Python, Sdk::Node, Sdk::Cpp, Sdk::Unity];
    sdks.iter().any(|sdk| client.sdk == *sdk as i32)
}

/// Whether a client passes repeated data messages to its application, although its `SyncState`
/// could prevent them. The Rust SDK drops them from version 0.9.2 on.
pub(crate) fn needs_exact_replay(client: &Client) -> bool {
    let version = client
        .version
        .split('.')
        .map_while(|part| part.parse::<u32>().ok());
    match Sdk::try_from(client.sdk) {
        Ok(Sdk::Rust) => version.lt([0, 9, 2]),
        Ok(Sdk::Python) => version.lt([1, 1, 21]),
        _ => has_rust_core(client),
    }
}

/// Whether a client resumes promptly only if its signal connection ends without a `LeaveRequest`.
/// The Android SDK waits for that end, and some versions of the others would join again.
pub(crate) fn resumes_on_close(client: &Client) -> bool {
    client.protocol <= 12
        || has_rust_core(client)
        || matches!(Sdk::try_from(client.sdk), Ok(Sdk::Android | Sdk::Flutter))
}

/// Whether a client may overlook a WebSocket close frame, and notices only the end of a TCP connection without one.
#[must_use]
pub fn ignores_close_frame(client: &ClientInfo) -> bool {
    matches!(client.sdk(), Sdk::Android | Sdk::Swift)
}

/// Whether a client runs in Safari, or in another browser that is neither Chromium nor Firefox. All browsers on iOS do.
pub(crate) fn is_webkit(client: &Client) -> bool {
    let is_other = client.is_firefox() || client.browser.to_ascii_lowercase().contains("chrom");
    matches!(Sdk::try_from(client.sdk), Ok(Sdk::Js | Sdk::UnityWeb))
        && (!is_other || client.os.eq_ignore_ascii_case("ios"))
}

/// Whether a client synchronises the tracks that share a stream id. Firefox does not.
pub(crate) fn can_sync_streams(client: &Client) -> bool {
    !client.browser.to_ascii_lowercase().contains("firefox")
}

/// Fills in a missing browser and operating system from the `User-Agent` header, because
/// livekit-client reports neither. Recognises only the names that [`quirks`] must tell apart.
pub fn apply_user_agent(client: &mut ClientInfo, user_agent: &str) {
    // The order matters: Chrome's header also names Safari, and Android's also names Linux.
    for (field, names) in [
        (&mut client.browser, &["Firefox", "Chrome", "Safari"][..]),
        (&mut client.os, &["Android", "Linux"]),
    ] {
        if field.is_empty()
            && let Some(name) = names.iter().find(|name| user_agent.contains(**name))
        {
            field.push_str(name);
        }
    }
}

/// Returns the workarounds for a client. `device` is its model, or empty if unknown, for example
/// after a takeover. `is_recorder` is its `recorder` grant.
#[must_use]
pub fn quirks(client: &Client, device: &str, is_recorder: bool) -> Quirks {
    let browser = client.browser.to_ascii_lowercase();
    let os = client.os.to_ascii_lowercase();
    let is_firefox = client.is_firefox();
    let is_safari = browser.contains("safari");
    let is_android = os == "android";
    let has_weak_h264 = NO_H264.contains(&device.to_ascii_lowercase().as_str());
    let is_encoder = client.uses_http.is_some() && client.can_be_taken_over();

    let standby_candidate = match Sdk::try_from(client.sdk) {
        _ if is_encoder => Some(CandidateDelivery::Description),
        _ if client.protocol < 6 => None,
        // Their ICE agents are not known to follow a nomination.
        Err(_) | Ok(Sdk::Unknown | Sdk::Esp32) => None,
        _ if is_firefox => Some(CandidateDelivery::Description),
        _ => Some(CandidateDelivery::Trickle),
    };
    Quirks {
        no_red: is_firefox || is_safari,
        no_h264: is_android && has_weak_h264 || is_firefox && (is_android || os == "linux"),
        // LiveKit disables VP9 from Safari 18.3 on.
        no_vp9: is_safari,
        no_av1: is_safari,
        // Enable this workaround for the Go SDK, whose WebRTC library keeps one codec list per peer
        // connection instead of per m-line.
        forgets_codecs: client.sdk == Sdk::Go as i32,
        no_packet_trailer: !client
            .capabilities
            .contains(&(Capability::CapPacketTrailer as i32)),
        needs_ice_checks: client.protocol < 6,
        publisher_is_primary: !client.single_peer_connection && client.protocol < 3,
        has_no_signalling: client.uses_http.is_some(),
        needs_close_notify: is_encoder,
        standby_candidate,
        // Pion reports a new SSRC as a new track, which LiveKit's egress worker ignores.
        needs_stable_ssrcs: is_recorder && client.sdk == Sdk::Go as i32,
        keeps_repeats: client.sdk == Sdk::Go as i32,
        // Versions with one peer connection are recent enough for AES-GCM. With two, the client has the first answer.
        accepts_false_start: client.single_peer_connection
            && (has_rust_core(client) || client.sdk == Sdk::Js as i32 && !is_webkit(client)),
        needs_short_descriptions: client.single_peer_connection && has_rust_core(client),
        ..Quirks::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_agent_supplies_a_missing_browser_and_operating_system() {
        for (reported, user_agent, expected) in [
            (
                "",
                "(X11; Linux x86_64) Firefox/140.0",
                ("Firefox", "Linux"),
            ),
            (
                "",
                "(Linux; Android 10) Chrome/140 Safari/537",
                ("Chrome", "Android"),
            ),
            ("", "(Macintosh) Version/18.0 Safari/605", ("Safari", "")),
            ("Edge", "(Windows) Chrome/140", ("Edge", "")),
        ] {
            let mut client = ClientInfo {
                browser: reported.to_owned(),
                ..ClientInfo::default()
            };
            apply_user_agent(&mut client, user_agent);
            assert_eq!((&*client.browser, &*client.os), expected);
        }
    }

    #[test]
    fn red_and_h264_are_disabled_only_for_browsers_and_devices_known_to_mishandle_them() {
        let quirks = |sdk: Sdk, os: &str, browser: &str, device: &str| {
            let client = Client {
                sdk: sdk as i32,
                os: os.to_owned(),
                browser: browser.to_owned(),
                ..Client::default()
            };
            let found = quirks(&client, device, false);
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

    #[test]
    fn every_sdk_on_libwebrtc_or_pion_gets_a_standby_candidate_except_in_webkit() {
        use CandidateDelivery::{Description, Trickle};
        for (sdk, os, browser, expected) in [
            (Sdk::Python, "", "", Some(Trickle)),
            (Sdk::Js, "Linux", "Chrome", Some(Trickle)),
            (Sdk::Js, "", "Firefox", Some(Description)),
            (Sdk::Js, "Android", "Chrome", Some(Trickle)),
            (Sdk::Js, "iOS", "Chrome", None),
            (Sdk::Js, "", "Safari", None),
            (Sdk::Go, "", "", Some(Trickle)),
            (Sdk::Swift, "iOS", "", Some(Trickle)),
            (Sdk::ReactNative, "ios", "", Some(Trickle)),
            (Sdk::Esp32, "", "", None),
            (Sdk::Unknown, "", "Chrome", None),
        ] {
            let client = Client {
                sdk: sdk as i32,
                protocol: 17,
                os: os.to_owned(),
                browser: browser.to_owned(),
                ..Client::default()
            };
            assert_eq!(
                if is_webkit(&client) {
                    None
                } else {
                    quirks(&client, "", false).standby_candidate
                },
                expected,
                "{client:?}"
            );
        }
    }
}
