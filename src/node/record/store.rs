//! One recording's access to S3, GCS or Azure. It repeats failed requests, and reports an outage in `EgressInfo`.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_record::{ChunkName, Edit};
use flotilla_signal::api::egress::recording::{Change, RETRYING, S3Upload, Store};
use flotilla_signal::api::{ApiError, Code};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    Attribute, MultipartId, ObjectStore, ObjectStoreExt as _, PutMultipartOptions, PutOptions,
    RetryConfig,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::sync::OnceCell;
use url::{Host, Url};

use super::Egress;
use super::azure::Typed;
use super::http::{Client, Failure};
use super::s3::Signer;
use crate::connector::AddressPolicy;

/// Number of chunks that are read or deleted concurrently.
pub(super) const REQUESTS_MAX: usize = 16;
/// The sizes of an upload's parts but the last. S3 needs the minimum, and R2 needs equal sizes.
const PART_BYTES: Range<u64> = 5 << 20..128 << 20;
/// Number of parts that a file of the configured maximum size has. S3 takes 10,000.
const PARTS: u64 = 8_000;
/// What a location's path encodes, as in LiveKit.
const ENCODED: &AsciiSet = &{
    let mut set = NON_ALPHANUMERIC.union(AsciiSet::EMPTY);
    let mut kept = b"-_.~$&+,/:;=@".as_slice();
    while let [first, rest @ ..] = kept {
        set = set.remove(*first);
        kept = rest;
    }
    set
};
/// Maximum number of listed chunks: over a month of recording.
const CHUNKS_MAX: usize = 3_000_000;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// The longest delay in the first half hour of an outage. It grows later, because ended calls add up.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The beginning of the name of the object with which a node tries the bucket.
const PROBE: &str = "check-";
/// A failure that lasts this long appears in `EgressInfo`.
const WARN_AFTER: Duration = Duration::from_secs(1);

trait Objects: ObjectStore + MultipartStore {}
impl<T: ObjectStore + MultipartStore> Objects for T {}

pub(super) struct Bucket {
    egress: Egress,
    objects: Arc<dyn Objects>,
    /// The URL that precedes a key in LiveKit's `location`.
    url: String,
    /// The folder of the temporary objects.
    temporary: Path,
    /// The tags and metadata of all objects. A bucket's policy may require them.
    options: PutOptions,
    may_be_write_only: bool,
    is_locked: Arc<AtomicBool>,
    can_join: OnceCell<bool>,
    /// Set once the store has been down for too long. Later requests get one attempt.
    has_timed_out: AtomicBool,
    /// The longest delay between two attempts in an outage, in milliseconds.
    outage_delay_ms: AtomicU64,
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        Self::new(
            if failure.is_permanent {
                Code::InvalidArgument
            } else {
                Code::Unavailable
            },
            failure.to_string(),
        )
    }
}

fn invalid(what: &str) -> ApiError {
    ApiError::new(
        Code::InvalidArgument,
        format!("invalid {what} for the store"),
    )
}

fn key(filename: &str) -> Result<Path, ApiError> {
    Path::parse(filename).or(Err(invalid("filepath")))
}

/// Returns `text` if it can be part of a host name.
fn name<'a>(text: &'a str, what: &str) -> Result<&'a str, ApiError> {
    let is_name = text.len() < 256
        && text.contains(char::is_alphanumeric)
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    is_name.then_some(text).ok_or_else(|| invalid(what))
}

/// Returns the URL of a bucket at `endpoint`.
fn s3_url(store: &S3Upload, endpoint: &str) -> Result<String, ApiError> {
    let bucket = name(&store.bucket, "bucket")?;
    let scheme = if endpoint.contains("://") {
        ""
    } else {
        "https://"
    };
    let url = Url::parse(&format!("{scheme}{endpoint}"))
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| invalid("endpoint"))?;
    let rest = url[url::Position::BeforeHost..url::Position::AfterPath].trim_end_matches('/');
    // No certificate covers a bucket with a dot as a subdomain.
    let text = if store.force_path_style
        || bucket.contains('.')
        || !matches!(url.host(), Some(Host::Domain(_)))
    {
        format!("{}://{rest}/{bucket}", url.scheme())
    } else {
        format!("{}://{bucket}.{rest}", url.scheme())
    };
    (text.len() < 1024 && text.parse::<http::Uri>().is_ok() && Url::parse(&text).is_ok())
        .then_some(text)
        .ok_or_else(|| invalid("endpoint"))
}

/// Returns the builder, the URL for locations, and the options of final files.
fn s3(store: &S3Upload, region: &str) -> Result<(AmazonS3Builder, String, PutOptions), ApiError> {
    let or = |given: &str, default: &str| if given.is_empty() { default } else { given }.to_owned();
    let is_china = name(region, "region")?.starts_with("cn-");
    let amazon = format!(
        "s3.{region}.amazonaws.com{}",
        if is_china { ".cn" } else { "" }
    );
    let global = if is_china {
        &amazon
    } else {
        "s3.amazonaws.com"
    };
    let mut headers = [
        &store.access_key,
        &store.session_token,
        &store.content_disposition,
    ]
    .into_iter()
    .chain(store.metadata.values());
    // These values become HTTP headers, which cannot hold control characters.
    if headers.any(|value| value.contains(char::is_control)) {
        return Err(invalid("credentials or metadata"));
    }
    let builder = AmazonS3Builder::new()
        .with_endpoint(s3_url(store, &or(&store.endpoint, &amazon))?)
        // This only says that the endpoint includes the bucket.
        .with_virtual_hosted_style_request(true)
        .with_disable_bulk_delete(true)
        .with_region(region)
        .with_bucket_name(&store.bucket)
        // `Signer` signs each request, after it has added the checksum.
        .with_skip_signature(true);
    let mut options = PutOptions::default();
    for (key, value) in url::form_urlencoded::parse(store.tagging.as_bytes()) {
        options.tags.push(&key, &value);
    }
    for (key, value) in &store.metadata {
        options.attributes.insert(
            Attribute::Metadata(name(key, "metadata key")?.to_owned().into()),
            value.clone().into(),
        );
    }
    options.attributes.insert(
        Attribute::ContentDisposition,
        or(&store.content_disposition, "inline").into(),
    );
    Ok((
        builder,
        s3_url(store, &or(&store.endpoint, global))?,
        options,
    ))
}

/// The client of a store, with those fields of a [`Bucket`] that follow from its kind.
struct Connection {
    objects: Arc<dyn Objects>,
    url: String,
    options: PutOptions,
    is_locked: Arc<AtomicBool>,
}

fn connect(http: Client, store: &Store, retry: RetryConfig) -> Result<Connection, ApiError> {
    // A builder's error may quote the credentials.
    fn shared(built: object_store::Result<impl Objects>) -> Result<Arc<dyn Objects>, ApiError> {
        Ok(Arc::new(built.or(Err(invalid("credentials")))?))
    }
    let mut is_locked = Arc::default();
    let (objects, url, options) = match store {
        Store::S3(store) => {
            let region = if store.region.is_empty() {
                "us-east-1"
            } else {
                &store.region
            };
            let (builder, url, options) = s3(store, region)?;
            let signer =
                Signer::new(http, store, region, retry.clone()).or(Err(invalid("credentials")))?;
            is_locked = signer.is_locked.clone();
            let builder = builder.with_credentials(signer.credentials.clone());
            (
                shared(
                    builder
                        .with_http_connector(signer)
                        .with_retry(retry)
                        .build(),
                )?,
                url,
                options,
            )
        }
        Store::Gcs(store) => {
            let builder = match &*store.credentials {
                "" => GoogleCloudStorageBuilder::from_env(),
                key => GoogleCloudStorageBuilder::new().with_service_account_key(key),
            };
            let builder = builder
                .with_bucket_name(name(&store.bucket, "bucket")?)
                .with_disable_bulk_delete(true)
                .with_retry(retry);
            let role = builder.clone().with_http_connector(http.for_role()).build();
            let credentials = role.or(Err(invalid("credentials")))?.credentials().clone();
            (
                shared(
                    builder
                        .with_credentials(credentials)
                        .with_http_connector(http)
                        .build(),
                )?,
                format!("https://{}.storage.googleapis.com", store.bucket),
                PutOptions::default(),
            )
        }
        Store::Azure(store) => {
            let builder = match &*store.account_key {
                "" => MicrosoftAzureBuilder::from_env(),
                key => MicrosoftAzureBuilder::new().with_access_key(key),
            };
            let builder = builder
                .with_account(name(&store.account_name, "account_name")?)
                .with_container_name(name(&store.container_name, "container_name")?)
                .with_retry(retry);
            let role = builder.clone().with_http_connector(http.for_role()).build();
            let credentials = role.or(Err(invalid("credentials")))?.credentials().clone();
            let builder = builder.with_credentials(credentials.clone());
            let account = store.account_name.clone();
            (
                shared(
                    builder
                        .with_http_connector(Typed {
                            http,
                            account,
                            credentials,
                        })
                        .build(),
                )?,
                format!(
                    "https://{}.blob.core.windows.net/{}",
                    store.account_name, store.container_name
                ),
                PutOptions::default(),
            )
        }
    };
    Ok(Connection {
        objects,
        url,
        options,
        is_locked,
    })
}

/// Returns a client of `recording.storage` for other uses than egresses. It connects to nothing yet.
pub(crate) fn default_store(store: &Store) -> Result<Arc<dyn ObjectStore>, ApiError> {
    let retry = RetryConfig {
        max_retries: 2,
        ..RetryConfig::default()
    };
    let http = Client::new(AddressPolicy::new(Default::default(), &[]));
    Ok(connect(http, store, retry)?.objects)
}

/// Describes a store's error without its credentials.
pub(crate) fn describe(error: &object_store::Error) -> String {
    Failure::of(error).to_string()
}

impl Bucket {
    /// Only the operator's default store may lack credentials, and then takes the machine's cloud role.
    pub(super) fn new(
        egress: Egress,
        store: &Store,
        is_default: bool,
        temporary: &str,
    ) -> Result<Self, ApiError> {
        if !(is_default || store.has_credentials()) {
            return Err(invalid("credentials"));
        }
        let http = if is_default {
            &egress.node.own_http
        } else if egress.node.runner.state().is_confined(&egress.id.project()) {
            &egress.node.confined_http
        } else {
            &egress.node.http
        }
        .clone();
        // `Bucket::repeat` does all retries, because it reports an outage and applies `recording.store_timeout`.
        let once = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        let Connection {
            objects,
            url,
            options,
            is_locked,
        } = connect(http, store, once)?;
        Ok(Self {
            egress,
            objects,
            url,
            temporary: key(temporary)?,
            options,
            may_be_write_only: !matches!(store, Store::Azure(_)),
            is_locked,
            can_join: OnceCell::new(),
            has_timed_out: AtomicBool::new(false),
            outage_delay_ms: AtomicU64::new(0),
        })
    }

    /// Gives each later request only one attempt.
    pub(super) fn give_up(&self) {
        self.has_timed_out.store(true, Ordering::Relaxed);
    }

    /// Whether the store has had an outage.
    pub(super) fn has_waited(&self) -> bool {
        self.outage_delay_ms.load(Ordering::Relaxed) > 0
    }

    async fn repeat<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let begun = Instant::now();
        let mut recorded_until = begun;
        let mut warning = None;
        loop {
            let failure = match request().await.map_err(|error| Failure::of(&error)) {
                Err(failure) if !failure.is_permanent => failure,
                result => {
                    warning
                        .into_iter()
                        .for_each(|text| self.egress.report(Change::Clear(text)));
                    return result;
                }
            };
            let runner = &self.egress.node.runner;
            if self.egress.active(&runner.state()).is_some() {
                recorded_until = Instant::now();
            }
            if recorded_until.elapsed() > runner.config.recording.store_timeout
                || self.has_timed_out.load(Ordering::Relaxed)
            {
                self.give_up();
                return Err(failure);
            }
            if begun.elapsed() > WARN_AFTER && warning.is_none() {
                tracing::warn!(%failure, "a recording waits for its store");
                self.egress.report(Change::Warn(
                    warning.insert(format!("{failure}{RETRYING}")).clone(),
                ));
            }
            let outage = begun.elapsed();
            let delay = outage.clamp(RETRY_DELAY_MIN, RETRY_DELAY.max(outage / 600));
            if warning.is_some() {
                (self.outage_delay_ms).fetch_max(delay.as_millis() as u64, Ordering::Relaxed);
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Whether the bucket takes temporary objects, and lets the credentials list, read and delete them.
    pub(super) async fn can_join(&self) -> Result<bool, ApiError> {
        self.can_join
            .get_or_try_init(|| self.probe())
            .await
            .copied()
    }

    async fn probe(&self) -> Result<bool, ApiError> {
        // Two nodes may probe at once.
        let node = self.egress.node.runner.config.node;
        let key = self.temporary.clone().join(format!("{PROBE}{node}"));
        // This comes before the write, so that credentials that can only write leave no object behind.
        let permitted = async {
            self.repeat(|| async { self.objects.list(Some(&key)).try_next().await })
                .await?;
            self.repeat(|| async { unless_absent(self.objects.get(&key).await) })
                .await
        };
        match permitted.await {
            Err(failure) if self.may_be_write_only && failure.is_rule() => return Ok(false),
            result => result?,
        }
        match self.delete(key.clone()).await {
            Err(failure) if failure.is_permanent => return Ok(false),
            result => result?,
        }
        let tried = async {
            self.put(&key, Bytes::from_static(b"check")).await?;
            let read = self.repeat(|| self.objects.get(&key)).await;
            self.delete(key.clone()).await.and(read)
        };
        match tried.await {
            Err(failure) if failure.is_permanent => Ok(false),
            // Object Lock would keep every temporary object for as long as the file.
            result => Ok(result.map(|_| !self.is_locked.load(Ordering::Relaxed))?),
        }
    }

    async fn put(&self, key: &Path, bytes: Bytes) -> Result<(), Failure> {
        let put = || (self.objects).put_opts(key, bytes.clone().into(), self.options.clone());
        self.repeat(put).await.map(drop)
    }

    fn chunk_key(&self, name: ChunkName) -> Path {
        self.temporary.clone().join(name.to_string())
    }

    pub(super) async fn put_chunk(&self, name: ChunkName, bytes: Bytes) -> Result<(), ApiError> {
        Ok(self.put(&self.chunk_key(name), bytes).await?)
    }

    pub(super) async fn get_chunk(&self, name: ChunkName) -> Result<Bytes, ApiError> {
        let key = self.chunk_key(name);
        Ok(self
            .repeat(|| async { self.objects.get(&key).await?.bytes().await })
            .await?)
    }

    /// Returns the names in order.
    pub(super) async fn list_chunks(&self) -> Result<Vec<ChunkName>, ApiError> {
        let parse = |object: object_store::ObjectMeta| {
            std::future::ready(Ok(object.location.filename().and_then(ChunkName::parse)))
        };
        let mut names: Vec<_> = self
            .repeat(|| {
                self.objects
                    .list(Some(&self.temporary))
                    .take(CHUNKS_MAX)
                    .try_filter_map(parse)
                    .try_collect()
            })
            .await?;
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the same. After an outage, it first gives other nodes time to upload their spools.
    pub(super) async fn list_settled_chunks(&self) -> Result<Vec<ChunkName>, ApiError> {
        let mut names = self.list_chunks().await?;
        let delay = Duration::from_millis(self.outage_delay_ms.load(Ordering::Relaxed));
        let pause = delay + RETRY_DELAY;
        let mut may_grow = self.has_waited();
        while may_grow {
            tokio::time::sleep(pause).await;
            let earlier = std::mem::replace(&mut names, self.list_chunks().await?);
            // An isolated region that still records adds a chunk each second, and never settles.
            may_grow = names.len() > earlier.len() + 2 * pause.as_secs() as usize;
        }
        Ok(names)
    }

    /// Deletes the chunks, and the objects of probes. A write that has timed out can arrive after its deletion.
    pub(super) async fn clean_up(&self, names: Vec<ChunkName>) -> Result<(), ApiError> {
        self.delete_chunks(names).await?;
        let list = || self.objects.list_with_delimiter(Some(&self.temporary));
        for object in self.repeat(list).await?.objects {
            if (object.location.filename()).is_some_and(|name| name.starts_with(PROBE)) {
                self.delete(object.location).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete_chunks(&self, names: Vec<ChunkName>) -> Result<(), ApiError> {
        let names = stream::iter(names).map(Ok);
        Ok(names
            .try_for_each_concurrent(REQUESTS_MAX, |name| self.delete(self.chunk_key(name)))
            .await?)
    }

    async fn delete(&self, key: Path) -> Result<(), Failure> {
        self.repeat(|| async { unless_absent(self.objects.delete(&key).await) })
            .await
    }

    /// Prepares the upload of a final file.
    pub(super) fn upload(
        &self,
        filename: &str,
        content_type: &'static str,
    ) -> Result<Upload<'_>, ApiError> {
        let mut options = self.options.clone();
        options
            .attributes
            .insert(Attribute::ContentType, content_type.into());
        let bytes_max = self.egress.node.runner.config.recording.max_file_bytes;
        Ok(Upload {
            bucket: self,
            part_bytes: (bytes_max / PARTS).clamp(PART_BYTES.start, PART_BYTES.end) as usize,
            key: key(filename)?,
            options,
            id: None,
            parts: Vec::new(),
            buffer: Vec::new(),
        })
    }
}

/// Takes "not found" as a success.
pub(crate) fn unless_absent<T>(result: object_store::Result<T>) -> object_store::Result<()> {
    match result {
        Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
        // The node's HTTP client returns each error status as a `Failure`, so `object_store` does not recognise a
        // 404.
        Err(error) if Failure::of(&error).status == Some(StatusCode::NOT_FOUND) => Ok(()),
        Err(error) => Err(error),
    }
}

/// One object, in parts if it is large. Dropping it aborts the upload.
pub(super) struct Upload<'a> {
    bucket: &'a Bucket,
    part_bytes: usize,
    key: Path,
    options: PutOptions,
    id: Option<MultipartId>,
    /// The parts after the first.
    parts: Vec<PartId>,
    /// The first part, and what follows `parts`. The first part is sent last, because its header changes.
    buffer: Vec<u8>,
}

impl Upload<'_> {
    /// Shows wrong credentials at once, without making an object.
    pub(super) async fn check(&mut self) -> Result<(), ApiError> {
        match self.begin().await {
            // A store without multipart uploads still takes a small file.
            Err(failure) if failure.is_rule() && failure.status != Some(StatusCode::FORBIDDEN) => {
                Ok(())
            }
            result => Ok(result.map(drop)?),
        }
    }

    /// Starts the multipart upload, unless it has started.
    async fn begin(&mut self) -> Result<MultipartId, Failure> {
        if let Some(id) = &self.id {
            return Ok(id.clone());
        }
        let PutOptions {
            tags, attributes, ..
        } = self.options.clone();
        let options = PutMultipartOptions {
            tags,
            attributes,
            ..Default::default()
        };
        let id = self
            .bucket
            .repeat(|| async {
                match self
                    .bucket
                    .objects
                    .create_multipart_opts(&self.key, options.clone())
                    .await
                {
                    Err(object_store::Error::NotSupported { .. }) => {
                        self.bucket.objects.create_multipart(&self.key).await
                    }
                    result => result,
                }
            })
            .await?;
        Ok(self.id.insert(id).clone())
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), ApiError> {
        self.buffer.extend_from_slice(bytes);
        // The first part stays in the buffer until its header is final. The strict comparison keeps the last part
        // from being empty.
        while self.buffer.len() > 2 * self.part_bytes {
            let part = self
                .put_part(self.parts.len() + 1, self.part_bytes..2 * self.part_bytes)
                .await?;
            self.parts.push(part);
        }
        Ok(())
    }

    pub(super) async fn edit(&mut self, edit: &Edit) -> Result<(), ApiError> {
        self.write(&edit.bytes).await?;
        self.buffer[..edit.header.len()].copy_from_slice(&edit.header);
        Ok(())
    }

    /// Sends a range of the buffer, and removes it.
    async fn put_part(&mut self, index: usize, range: Range<usize>) -> Result<PartId, ApiError> {
        let id = self.begin().await?;
        let bytes = Bytes::copy_from_slice(&self.buffer[range.clone()]);
        self.buffer.drain(range);
        let put = || (self.bucket.objects).put_part(&self.key, &id, index, bytes.clone().into());
        Ok(self.bucket.repeat(put).await?)
    }

    /// Returns the object's size and location.
    pub(super) async fn complete(mut self) -> Result<(u64, String), ApiError> {
        let bucket = self.bucket;
        let size = self.parts.len() * self.part_bytes + self.buffer.len();
        // A small file is one request, like a worker's. A bucket may permit no more.
        if size > self.part_bytes {
            let id = self.begin().await?;
            let last = self
                .put_part(self.parts.len() + 1, self.part_bytes..self.buffer.len())
                .await?;
            let first = self.put_part(0, 0..self.part_bytes).await?;
            self.parts.insert(0, first);
            self.parts.push(last);
            self.join_parts(&id, size as u64).await?;
            // Without the id, `Drop` does not abort the completed upload.
            self.id = None;
        } else {
            let bytes = Bytes::from(std::mem::take(&mut self.buffer));
            bucket
                .repeat(|| {
                    bucket
                        .objects
                        .put_opts(&self.key, bytes.clone().into(), self.options.clone())
                })
                .await?;
        }
        let path = utf8_percent_encode(self.key.as_ref(), ENCODED);
        Ok((size as u64, format!("{}/{path}", bucket.url)))
    }

    /// An attempt whose response is lost may have made the file. Some stores then no longer know the upload.
    async fn join_parts(&self, id: &MultipartId, size: u64) -> Result<(), Failure> {
        let Bucket { objects, .. } = self.bucket;
        let attempts = AtomicU32::new(0);
        let join = || {
            attempts.fetch_add(1, Ordering::Relaxed);
            objects.complete_multipart(&self.key, id, self.parts.clone())
        };
        let failure = match self.bucket.repeat(join).await {
            Err(failure)
                if failure.status == Some(StatusCode::NOT_FOUND)
                    && attempts.load(Ordering::Relaxed) > 1 =>
            {
                failure
            }
            result => return result.map(drop),
        };
        match self.bucket.repeat(|| objects.head(&self.key)).await {
            Ok(object) if object.size == size => Ok(()),
            // Credentials that can only write cannot look.
            Err(refusal) if refusal.is_rule() => Ok(()),
            _ => Err(failure),
        }
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some((id, runtime)) = self
            .id
            .take()
            .zip(tokio::runtime::Handle::try_current().ok())
        {
            let objects = self.bucket.objects.clone();
            let key = self.key.clone();
            runtime.spawn(async move { objects.abort_multipart(&key, &id).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_in_the_domain_of_its_region() {
        for (region, url) in [
            ("eu-west-1", "https://b.s3.amazonaws.com"),
            ("cn-north-1", "https://b.s3.cn-north-1.amazonaws.com.cn"),
        ] {
            let store = S3Upload {
                bucket: "b".into(),
                ..S3Upload::default()
            };
            assert_eq!(s3(&store, region).expect("is valid").1, url);
        }
    }
}
