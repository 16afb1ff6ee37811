//! The clients of S3, Azure Blob Storage and Google Cloud Storage, and their errors. Scope: functions.
//! Invariants: only `credentials = "environment"` lets a client look for credentials, which may query instance metadata; a
//! definition overrides the environment; no error repeats a secret.

use std::sync::Arc;
use std::time::Duration;

use felix_control::{Cloud, StoreDefinition};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use reqwest::Url;

/// The client's own retries are few, because readers wait for them. `Bucket` repeats requests that were throttled.
const RETRIES: usize = 2;
const RETRY_FOR: Duration = Duration::from_secs(3);
/// `Bucket` has the deadlines. The client's default would end a slow transfer after 30 s.
const REQUEST_TIMEOUT: &str = "1day";

/// What the clients of all clouds are given.
struct Common {
    bucket: String,
    endpoint: Option<String>,
    /// They replace the options that come from the environment, such as `AWS_ALLOW_HTTP`.
    options: Option<ClientOptions>,
    /// These apply after `options`.
    overrides: Vec<(ClientConfigKey, String)>,
    retry: RetryConfig,
}

/// The client for a definition that has passed its check. It contacts no server.
pub(crate) fn client(cloud: Cloud, store: &StoreDefinition) -> Result<Arc<dyn ObjectStore>, String> {
    let url =
        Url::parse(store.url.as_deref().unwrap_or_default()).map_err(|error| format!("`url`: {error}"))?;
    let prefix = Path::from_url_path(url.path()).map_err(|_| "the prefix in `url` is not a valid path")?;
    let endpoint = store.endpoint.as_deref().map(Url::parse).transpose();
    let endpoint = endpoint.map_err(|error| format!("`endpoint`: {error}"))?;
    let roots = store.ca.as_ref().map(|pem| Certificate::from_pem_bundle(pem.as_bytes())).transpose();
    let roots = roots.map_err(|error| format!("ca_file: {error}"))?;
    let allow_http =
        endpoint.iter().map(|url| (ClientConfigKey::AllowHttp, (url.scheme() == "http").to_string()));
    let common = Common {
        bucket: url.host_str().unwrap_or_default().to_owned(),
        overrides: allow_http.chain([(ClientConfigKey::Timeout, REQUEST_TIMEOUT.to_owned())]).collect(),
        endpoint: endpoint.map(|url| url.as_str().trim_end_matches('/').to_owned()),
        options: roots
            .map(|all| all.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate)),
        retry: RetryConfig { max_retries: RETRIES, retry_timeout: RETRY_FOR, ..RetryConfig::default() },
    };
    let client = match cloud {
        Cloud::S3 => s3(store, common),
        Cloud::Azure => azure(store, common),
        Cloud::Google => google(store, common),
    };
    Ok(Arc::new(PrefixStore::new(client?, prefix)))
}

fn s3(store: &StoreDefinition, common: Common) -> Result<Arc<dyn ObjectStore>, String> {
    let mut builder = match (&store.access_key_id, &store.secret_access_key, store.credentials) {
        (Some(id), Some(secret), None) => {
            AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret)
        }
        (None, None, Some(_)) => AmazonS3Builder::from_env(),
        _ => return Err(no_credentials()),
    };
    if let Some(options) = common.options {
        builder = builder.with_client_options(options);
    }
    // Object Lock requires the checksum. A server that accepts bulk deletes knows its header.
    let has_checksum = builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_some();
    if !has_checksum && store.checksum.or(store.bulk_delete).unwrap_or(true) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let keys = [
        // This key takes precedence over every variable that names an endpoint.
        (AmazonS3ConfigKey::S3Endpoint, common.endpoint),
        (AmazonS3ConfigKey::Region, store.s3_region.clone()),
        (AmazonS3ConfigKey::DisableBulkDelete, store.bulk_delete.map(|bulk| (!bulk).to_string())),
    ];
    let keys = keys.into_iter().filter_map(|(key, value)| Some((key, value?)));
    let overrides = common.overrides.into_iter().map(|(key, value)| (AmazonS3ConfigKey::Client(key), value));
    let builder =
        keys.chain(overrides).fold(builder, |builder, (key, value)| builder.with_config(key, value));
    let client = builder.with_bucket_name(common.bucket).with_retry(common.retry).build();
    Ok(Arc::new(client.map_err(|error| error.to_string())?))
}

fn azure(store: &StoreDefinition, common: Common) -> Result<Arc<dyn ObjectStore>, String> {
    let empty = MicrosoftAzureBuilder::new();
    let (mut builder, secret) = match (&store.account_key, &store.sas_token, store.credentials) {
        (Some(key), None, None) => (empty.with_access_key(key), Some("account_key")),
        (None, Some(token), None) => (empty.with_config(AzureConfigKey::SasKey, token), Some("sas_token")),
        (None, None, Some(_)) => (MicrosoftAzureBuilder::from_env().with_use_emulator(false), None),
        _ => return Err(no_credentials()),
    };
    if let Some(options) = common.options {
        builder = builder.with_client_options(options);
    }
    let keys =
        [(AzureConfigKey::Endpoint, common.endpoint), (AzureConfigKey::AccountName, store.account.clone())];
    let keys = keys.into_iter().filter_map(|(key, value)| Some((key, value?)));
    let overrides = common.overrides.into_iter().map(|(key, value)| (AzureConfigKey::Client(key), value));
    let builder =
        keys.chain(overrides).fold(builder, |builder, (key, value)| builder.with_config(key, value));
    let client = builder.with_container_name(common.bucket).with_retry(common.retry).build();
    Ok(Arc::new(client.map_err(|error| rejected(secret, &error))?))
}

fn google(store: &StoreDefinition, common: Common) -> Result<Arc<dyn ObjectStore>, String> {
    let (mut builder, secret) = match (&store.service_account_key, store.credentials) {
        (Some(key), None) => {
            (GoogleCloudStorageBuilder::new().with_service_account_key(key), Some("service_account_file"))
        }
        (None, Some(_)) => (GoogleCloudStorageBuilder::from_env(), None),
        _ => return Err(no_credentials()),
    };
    if let Some(options) = common.options {
        builder = builder.with_client_options(options);
    }
    // Bulk deletes need the JSON API, which an endpoint or a firewall for the XML API may not allow.
    builder = builder.with_disable_bulk_delete(true);
    let keys = common.endpoint.into_iter().map(|url| (GoogleConfigKey::BaseUrl, url));
    let overrides = common.overrides.into_iter().map(|(key, value)| (GoogleConfigKey::Client(key), value));
    let builder =
        keys.chain(overrides).fold(builder, |builder, (key, value)| builder.with_config(key, value));
    let client = builder.with_bucket_name(common.bucket).with_retry(common.retry).build();
    Ok(Arc::new(client.map_err(|error| rejected(secret, &error))?))
}

/// The scheme, host and port of a definition's endpoint.
pub(crate) fn server_of(store: &StoreDefinition) -> Option<String> {
    Some(Url::parse(store.endpoint.as_deref()?).ok()?.origin().ascii_serialization())
}

fn no_credentials() -> String {
    "the store has no credentials".to_owned()
}

/// The library's message may quote a part of the `secret` that it could not parse.
fn rejected(secret: Option<&str>, error: &object_store::Error) -> String {
    match secret {
        Some(key) => format!("`{key}` is not valid; copy it again from the cloud's console"),
        None => format!("cannot use the credentials of the environment: {error}"),
    }
}

/// The root cause, which has no URL. The client has no typed error for a status.
fn cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string()
}

/// Whether the server has asked for fewer requests.
pub(crate) fn is_throttled(error: &object_store::Error) -> bool {
    let cause = cause(error);
    cause
        .split_once("status code: ")
        .is_some_and(|(_, status)| matches!(status.get(..3), Some("429" | "503")))
}

/// The root cause and its remedy, without the XML around a server's error.
pub(crate) fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    let cause = cause(error);
    let Some((_, response)) = cause.split_once("status code: ") else { return cause };
    let element = |name: &str| Some(response.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    // Azure adds a request id and a time on further lines.
    let message = element("Message").and_then(|message| message.lines().next());
    let parts = Vec::from_iter([response.split(':').next(), element("Code"), message].into_iter().flatten());
    let is_skewed =
        element("AuthenticationErrorDetail").is_some_and(|detail| detail.starts_with("Request date"));
    let advice = match (element("Code").unwrap_or_default(), response.get(..3).unwrap_or_default()) {
        ("InvalidObjectState" | "BlobArchived", _) => {
            "the bucket has archived the object; restore it, and remove the lifecycle rule: "
        }
        (code, _) if code == "RequestTimeTooSkewed" || is_skewed => {
            "this machine's clock differs from the server's; synchronize it: "
        }
        (_, "401" | "403") => "access denied; check the credentials in offload_stores: ",
        (_, "429" | "503") => "the server is throttling requests, or is unavailable: ",
        _ => "",
    };
    format!("{advice}{}", redact(&parts.join(": ")))
}

/// A server or proxy may quote the request. Credentials can also come from the environment, so this goes by their form: a
/// query or a header's parameter, a word after an authorization scheme, or a long word.
fn redact(message: &str) -> String {
    const WORD_BYTES_MAX: usize = 39;
    let mut follows_scheme = false;
    let words = message.split(' ').map(|word| {
        let is_scheme = ["Bearer", "Basic", "SharedKey"].iter().any(|scheme| word.ends_with(scheme));
        let is_secret = std::mem::replace(&mut follows_scheme, is_scheme);
        if is_secret || word.contains('=') || word.len() > WORD_BYTES_MAX { "[redacted]" } else { word }
    });
    Vec::from_iter(words).join(" ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn credentials_that_a_server_quotes_are_left_out() {
        let token = "SECRET".repeat(10);
        let quoted =
            format!("denied /c/id?sv=1&sig=SECRET for Authorization:Bearer SECRET and {token} today");
        let body = format!("status code: 500 Error: <Error><Message>{quoted}</Message></Error>");
        let expected =
            "500 Error: denied [redacted] for Authorization:Bearer [redacted] and [redacted] today";
        assert_eq!(super::explain(&std::io::Error::other(body)), expected);
    }

    #[test]
    fn an_archived_object_or_a_wrong_clock_is_not_blamed_on_the_credentials() {
        let detail = "<AuthenticationErrorDetail>Request date header too old</AuthenticationErrorDetail>";
        for (code, rest, advice) in [
            ("InvalidObjectState", "", "the bucket has archived the object"),
            ("BlobArchived", "", "the bucket has archived the object"),
            ("RequestTimeTooSkewed", "", "this machine's clock"),
            ("AuthenticationFailed", detail, "this machine's clock"),
            ("AuthenticationFailed", "", "access denied"),
            ("AccessDenied", "", "access denied"),
        ] {
            let body = format!("status code: 403 Forbidden: <Error><Code>{code}</Code>{rest}</Error>");
            assert!(super::explain(&std::io::Error::other(body)).starts_with(advice), "{code}");
        }
    }
}
