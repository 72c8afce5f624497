//! Signs the requests to S3, each upload with a `Content-MD5`.
//!
//! A bucket with Object Lock needs a checksum, and some other stores refuse the newer ones that `object_store` offers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flotilla_signal::api::egress::recording::S3Upload;
use http::{HeaderValue, Method};
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, RetryConfig, StaticCredentialProvider};

use super::http::{Client, Failure, failed};

#[derive(Clone, Debug)]
pub(super) struct Signer {
    http: Client,
    region: String,
    pub(super) credentials: AwsCredentialProvider,
    /// Whether a response has shown an object under Object Lock.
    pub(super) is_locked: Arc<AtomicBool>,
}

impl Signer {
    /// Creates a signer with the credentials of `store`. Without any, it uses the machine's cloud role.
    pub(super) fn new(
        http: Client,
        store: &S3Upload,
        region: &str,
        retry: RetryConfig,
    ) -> object_store::Result<Self> {
        let credentials = if store.secret.is_empty() {
            let builder = AmazonS3Builder::from_env()
                .with_region(region)
                .with_bucket_name(&store.bucket)
                .with_http_connector(http.for_role())
                .with_retry(retry);
            builder.build()?.credentials().clone()
        } else {
            Arc::new(StaticCredentialProvider::new(AwsCredential {
                key_id: store.access_key.clone(),
                secret_key: store.secret.clone(),
                token: Some(store.session_token.clone()).filter(|token| !token.is_empty()),
            }))
        };
        Ok(Self {
            http,
            region: region.to_owned(),
            credentials,
            is_locked: Arc::default(),
        })
    }
}

#[tonic::async_trait]
impl HttpService for Signer {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        if head.method == Method::PUT {
            let checksum = HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(&body)));
            head.headers
                .insert("content-md5", checksum.map_err(failed)?);
        }
        let mut request = HttpRequest::from_parts(head, body.into());
        let credential = self.credentials.get_credential().await;
        let credential = credential.map_err(|error| failed(Failure::of(&error)))?;
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
        authorizer
            .try_authorize(&mut request, None)
            .map_err(failed)?;
        let response = self.http.call(request).await?;
        if response.headers().contains_key("x-amz-object-lock-mode") {
            self.is_locked.store(true, Ordering::Relaxed);
        }
        Ok(response)
    }
}

impl HttpConnector for Signer {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
