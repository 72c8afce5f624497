//! Gives a large file in Azure its media type.
//!
//! Azure takes the type from the request that joins the blocks, and `object_store` sends none there.

use flotilla_record::Container;
use http::{HeaderValue, header};
use object_store::ClientOptions;
use object_store::azure::{AzureAuthorizer, AzureCredential, AzureCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};

use super::http::{Client, failed, has_parameter};

#[derive(Clone, Debug)]
pub(super) struct Typed {
    pub(super) http: Client,
    pub(super) account: String,
    pub(super) credentials: AzureCredentialProvider,
}

#[tonic::async_trait]
impl HttpService for Typed {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if has_parameter(&request, "comp=blocklist") {
            let extension = request.uri().path().rsplit('.').next().unwrap_or_default();
            let value =
                HeaderValue::from_static(Container::from_extension(extension).content_type());
            request
                .headers_mut()
                .insert("x-ms-blob-content-type", value);
            // Only the signature with an account key covers the headers.
            let credential = self.credentials.get_credential().await.map_err(failed)?;
            if let AzureCredential::AccessKey(_) = *credential {
                request.headers_mut().remove(header::AUTHORIZATION);
                let authorizer = AzureAuthorizer::new(&credential, &self.account);
                authorizer.try_authorize(&mut request).map_err(failed)?;
            }
        }
        self.http.call(request).await
    }
}

impl HttpConnector for Typed {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
