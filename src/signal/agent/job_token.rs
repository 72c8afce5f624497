//! Decides the claims of a token that a job asks for. See "Job tokens" in `docs/agents.md`.

use flotilla_model::agent::JOB_ATTRIBUTE;
use flotilla_model::id::{JobId, UnixMillis};
use serde_json::Value;

use crate::token::Claims;

/// Lifetime of a job's token in seconds, the same as in LiveKit.
const LIFETIME_S: u64 = 600;
/// Maximum size of the claims.
const CLAIMS_BYTES_MAX: usize = 512 << 10;

/// Returns the claims to sign for the JSON that a job has `asked` for, or why LiveKit would refuse it.
pub(super) fn claims(now: UnixMillis, job: &JobId, asked: &str) -> Result<Claims, String> {
    if asked.len() > CLAIMS_BYTES_MAX {
        return Err(format!(
            "the claims have more than {CLAIMS_BYTES_MAX} bytes"
        ));
    }
    let json: Value =
        serde_json::from_str(asked).map_err(|error| format!("the claims are no JSON: {error}"))?;
    let given = (json.is_object().then(|| Claims::from_json(json.clone())))
        .and_then(Result::ok)
        .ok_or("the claims do not have the form of a token's")?;
    let video = given.video.clone().unwrap_or_default();
    let agent = given.agent.clone().unwrap_or_default();
    let kinds = ["", "standard", "agent"];
    let refused = [
        ("sha256", !given.sha256.is_empty()),
        ("video.agent", video.agent),
        ("video.recorder", video.recorder),
        ("sip.admin", given.sip.as_ref().is_some_and(|sip| sip.admin)),
        ("agent.admin", agent.admin),
        ("agent.simulationAdmin", agent.simulation_admin),
        ("agentThread.all", json["agentThread"]["all"] == true),
        (
            "agentDatabase.create",
            json["agentDatabase"]["create"] == true,
        ),
        ("agentDatabase.list", json["agentDatabase"]["list"] == true),
        (
            "this kind",
            !kinds
                .iter()
                .any(|kind| given.kind.eq_ignore_ascii_case(kind)),
        ),
        ("kindDetails", !given.kind_details.is_empty()),
    ];
    if let Some((name, _)) = refused.iter().find(|(_, is_asked)| *is_asked) {
        return Err(format!("a job's token may not have {name}"));
    }
    let mut attributes = given.attributes;
    // Only an assignment's token may join as the agent of a job.
    attributes.remove(JOB_ATTRIBUTE);
    // The claims that only a node may set are left out.
    Ok(Claims {
        sub: given.identity,
        name: given.name,
        kind: given.kind,
        video: given.video,
        sip: given.sip,
        agent: given.agent,
        inference: given.inference,
        observability: given.observability,
        room_config: given.room_config,
        room_preset: given.room_preset,
        metadata: given.metadata,
        attributes,
        job: job.to_string(),
        ..Claims::valid_for(now, LIFETIME_S)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(json: &str) -> Result<Claims, String> {
        claims(UnixMillis(5_000), &"AJ_1".into(), json)
    }

    #[test]
    fn a_job_chooses_its_grants_but_not_its_issuer_lifetime_or_mark() {
        let asked = r#"{"identity":"a","iss":"x","exp":99999,"flotillaJob":"","flotillaRejoins":3,
            "video":{"roomAdmin":true,"room":"other"},"observability":{"write":true}}"#;
        let claims = ask(asked).expect("is permitted");
        assert_eq!(
            (claims.identity(), &*claims.iss, claims.exp),
            ("a", "", Some(605))
        );
        assert_eq!((&*claims.job, claims.rejoins), ("AJ_1", None));
        assert!(claims.administers("other") && claims.observability.is_some_and(|one| one.write));
    }

    #[test]
    fn what_livekit_refuses_is_refused() {
        for (asked, named) in [
            (r#"{"sha256":"x"}"#, "sha256"),
            (r#"{"Video":{"Agent":true}}"#, "video.agent"),
            (r#"{"video":{"recorder":true}}"#, "video.recorder"),
            (r#"{"sip":{"admin":true}}"#, "sip.admin"),
            (r#"{"agent":{"admin":true}}"#, "agent.admin"),
            (r#"{"agent":{"simulationAdmin":true}}"#, "simulationAdmin"),
            (r#"{"agentThread":{"all":true}}"#, "agentThread.all"),
            (r#"{"agentDatabase":{"list":true}}"#, "agentDatabase.list"),
            (r#"{"kind":"SIP"}"#, "kind"),
            (r#"{"kindDetails":["cloud_agent"]}"#, "kindDetails"),
            ("[]", "form"),
            (r#"{"video":7}"#, "form"),
            ("", "no JSON"),
        ] {
            let refusal = ask(asked).expect_err(asked);
            assert!(refusal.contains(named), "{refusal}");
        }
    }
}
