//! The default store of recordings. Its keys are those under `storage` in the file of LiveKit's egress worker.

use flotilla_signal::api::egress::recording::{AzureBlobUpload, GcpUpload, S3Upload, Store};
use serde::Deserialize;

use super::ConfigError;

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct StorageSection {
    use_cloud_role: bool,
    s3: Option<S3Section>,
    gcp: Option<GcpSection>,
    azure: Option<AzureSection>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct S3Section {
    bucket: String,
    region: String,
    endpoint: String,
    force_path_style: bool,
    access_key: String,
    secret: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct GcpSection {
    bucket: String,
    credentials_json: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct AzureSection {
    account_name: String,
    container_name: String,
    account_key: String,
}

impl StorageSection {
    pub(crate) fn resolve(self) -> Result<Option<Store>, ConfigError> {
        let s3 = self.s3.map(|given| {
            Store::S3(Box::new(S3Upload {
                bucket: given.bucket,
                region: given.region,
                endpoint: given.endpoint,
                force_path_style: given.force_path_style,
                access_key: given.access_key,
                secret: given.secret,
                ..Default::default()
            }))
        });
        let gcp = self.gcp.map(|given| {
            Store::Gcs(GcpUpload {
                bucket: given.bucket,
                credentials: given.credentials_json,
                proxy: None,
            })
        });
        let azure = self.azure.map(|given| {
            Store::Azure(AzureBlobUpload {
                account_name: given.account_name,
                container_name: given.container_name,
                account_key: given.account_key,
            })
        });
        let mut stores = Vec::from_iter([s3, gcp, azure].into_iter().flatten());
        let fault = match &stores[..] {
            [] if !self.use_cloud_role => return Ok(None),
            [] | [_, _, ..] => "needs exactly one of `s3`, `gcp` and `azure`",
            [Store::S3(store)] if store.bucket.is_empty() => "needs `s3.bucket`",
            [Store::S3(store)] if store.region.is_empty() && store.endpoint.is_empty() => {
                "needs `s3.region` or `s3.endpoint`"
            }
            [Store::S3(store)] if store.access_key.is_empty() != store.secret.is_empty() => {
                "needs both `s3.access_key` and `s3.secret`, or neither"
            }
            [Store::Gcs(store)] if store.bucket.is_empty() => "needs `gcp.bucket`",
            [Store::Azure(store)]
                if store.account_name.is_empty() || store.container_name.is_empty() =>
            {
                "needs `azure.account_name` and `azure.container_name`"
            }
            [store] if store.has_credentials() == self.use_cloud_role => {
                "needs either credentials or `use_cloud_role: true`"
            }
            [_] => return Ok(stores.pop()),
        };
        Err(ConfigError::value("recording.storage", fault))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cloud_role_must_be_allowed_for_one_complete_store() {
        for (yaml, is_valid) in [
            (
                "{s3: {bucket: b, region: r, access_key: k, secret: s}}",
                true,
            ),
            ("{s3: {bucket: b, region: r}, use_cloud_role: true}", true),
            ("{gcp: {bucket: b}, use_cloud_role: true}", true),
            ("{s3: {bucket: b, region: r}}", false),
            ("{s3: {bucket: b}, use_cloud_role: true}", false),
            ("{azure: {account_name: a, account_key: k}}", false),
            (
                "{s3: {bucket: b, region: r}, gcp: {bucket: b}, use_cloud_role: true}",
                false,
            ),
            ("{use_cloud_role: true}", false),
        ] {
            let section: StorageSection = crate::yaml::parse("", yaml)
                .and_then(|one| one.root.typed())
                .expect("is YAML");
            assert_eq!(section.resolve().is_ok(), is_valid, "{yaml}");
        }
    }
}
