//! The object stores of recordings, and when the default one applies.

use livekit_protocol::{AzureBlobUpload, GcpUpload, S3Upload};

/// An object store with its credentials.
#[derive(Clone)]
pub enum Store {
    /// Amazon S3, or a compatible server.
    S3(Box<S3Upload>),
    /// Google Cloud Storage.
    Gcs(GcpUpload),
    /// Azure Blob Storage.
    Azure(AzureBlobUpload),
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.bucket().fmt(f)
    }
}

impl Store {
    /// Identifies the bucket or container.
    pub(crate) fn bucket(&self) -> [&str; 3] {
        match self {
            Self::S3(store) => ["s3", &store.endpoint, &store.bucket],
            Self::Gcs(store) => ["gcs", "", &store.bucket],
            Self::Azure(store) => ["azure", &store.account_name, &store.container_name],
        }
    }

    /// Whether it has a secret. The default store without one uses the machine's cloud role.
    #[must_use]
    pub fn has_credentials(&self) -> bool {
        !match self {
            Self::S3(store) => &store.secret,
            Self::Gcs(store) => &store.credentials,
            Self::Azure(store) => &store.account_key,
        }
        .is_empty()
    }

    /// Returns this default store, if a request names no store, or this bucket without credentials.
    ///
    /// Only the properties of the file come from the request. So the operator's credentials reach no other address.
    pub(crate) fn instead_of(&self, requested: Option<&Self>) -> Option<Self> {
        let Some(requested) = requested else {
            return Some(self.clone());
        };
        let mut names = requested.bucket().into_iter().zip(self.bucket());
        if requested.has_credentials()
            || !names.all(|(theirs, own)| theirs.is_empty() || theirs == own)
        {
            return None;
        }
        Some(match (self, requested) {
            (Self::S3(own), Self::S3(theirs)) => Self::S3(Box::new(S3Upload {
                metadata: theirs.metadata.clone(),
                tagging: theirs.tagging.clone(),
                content_disposition: theirs.content_disposition.clone(),
                ..S3Upload::clone(own)
            })),
            _ => self.clone(),
        })
    }
}
