//! One connection to PostgreSQL, which is reopened after any failure. Invariants: every request has a deadline; a server
//! that could lose an acknowledged commit is refused; errors never contain the URL, which may hold a password.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use rustls_platform_verifier::BuilderVerifierExt;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::AbortHandle;
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::store::StoreError;

/// For each host of the URL.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

type Params<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// How to reach the database.
#[derive(Clone)]
pub struct PostgresSettings {
    pub url: String,
    /// Replaces the system's CAs.
    pub ca_file: Option<PathBuf>,
}

pub(super) struct Connection {
    config: Config,
    tls: MakeRustlsConnect,
    runtime: Handle,
    open: Mutex<Option<Arc<Open>>>,
}

struct Open {
    client: Client,
    driver: AbortHandle,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Connection {
    pub(super) fn new(settings: &PostgresSettings) -> Result<Connection, StoreError> {
        let invalid = "postgres_url: expected postgres://USER:PASSWORD@HOST/DATABASE, with sslmode disable, prefer or require";
        let mut config: Config = settings.url.parse().map_err(|_| StoreError::Open(invalid.to_owned()))?;
        config
            .application_name("felix-ctrl")
            .connect_timeout(CONNECT_TIMEOUT)
            .target_session_attrs(TargetSessionAttrs::ReadWrite);
        let tls = tls(settings, config.get_ssl_mode())
            .map_err(|why| StoreError::Open(format!("postgres_ca: {why}")))?;
        Ok(Connection {
            config,
            tls: MakeRustlsConnect::new(tls),
            runtime: Handle::current(),
            open: Mutex::new(None),
        })
    }

    pub(super) async fn query(
        &self,
        statement: &str,
        params: Params<'_>,
        deadline: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let open = self.open().await?;
        let outcome = tokio::time::timeout(deadline, open.client.query_typed(statement, params)).await;
        self.settle(&open, outcome.ok()).await
    }

    pub(super) async fn one(
        &self,
        statement: &str,
        params: Params<'_>,
        deadline: Duration,
    ) -> Result<Row, StoreError> {
        let row = self.query(statement, params, deadline).await?.pop();
        row.ok_or_else(|| StoreError::Damaged("the table felix_head is empty".to_owned()))
    }

    /// Runs several statements as one transaction.
    pub(super) async fn script(&self, statements: &str) -> Result<(), StoreError> {
        let open = self.open().await?;
        self.settle(
            &open,
            tokio::time::timeout(OPEN_TIMEOUT, open.client.batch_execute(statements)).await.ok(),
        )
        .await
    }

    /// `None` is a timeout.
    async fn settle<T>(
        &self,
        open: &Arc<Open>,
        outcome: Option<Result<T, tokio_postgres::Error>>,
    ) -> Result<T, StoreError> {
        let why = match outcome {
            Some(Ok(value)) => return Ok(value),
            Some(Err(error)) => crate::root_cause(&error),
            None => "timed out".to_owned(),
        };
        self.open.lock().await.take_if(|current| Arc::ptr_eq(current, open));
        Err(unavailable(&why))
    }

    async fn open(&self) -> Result<Arc<Open>, StoreError> {
        let connect = async {
            let mut open = self.open.lock().await;
            match open.as_ref().filter(|open| !open.client.is_closed()) {
                Some(open) => Ok(Arc::clone(open)),
                None => self.connect().await.map(|new| Arc::clone(open.insert(Arc::new(new)))),
            }
        };
        tokio::time::timeout(OPEN_TIMEOUT, connect)
            .await
            .unwrap_or_else(|_| Err(unavailable("timed out connecting")))
    }

    async fn connect(&self) -> Result<Open, StoreError> {
        let failed = |error: tokio_postgres::Error| match crate::root_cause(&error) {
            why if why.contains("certificate") => {
                unavailable(&format!("{why}; set postgres_ca, or add sslmode=disable to the URL"))
            }
            why => unavailable(&why),
        };
        let (client, driver) = self.config.connect(self.tls.clone()).await.map_err(failed)?;
        let open = Open { client, driver: self.runtime.spawn(driver).abort_handle() };
        let durable = "SELECT current_setting('synchronous_commit') <> 'off'";
        match open.client.query_typed_one(durable, &[]).await.map_err(failed)?.get(0) {
            true => Ok(open),
            false => Err(unavailable(
                "synchronous_commit is off, so acknowledged changes could be lost; turn it on for this role",
            )),
        }
    }
}

fn tls(settings: &PostgresSettings, mode: SslMode) -> Result<ClientConfig, Box<dyn std::error::Error>> {
    let builder = ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()?;
    let mut roots = RootCertStore::empty();
    match &settings.ca_file {
        Some(path) => {
            let pem =
                felix_wire::input::read_pem(path).map_err(|error| format!("{}: {error}", path.display()))?;
            CertificateDer::pem_slice_iter(&pem).flatten().try_for_each(|root| roots.add(root))?;
        }
        None if mode == SslMode::Disable => {}
        None => return Ok(builder.with_platform_verifier()?.with_no_client_auth()),
    }
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

fn unavailable(why: &str) -> StoreError {
    StoreError::Unavailable(format!("PostgreSQL: {why}"))
}

/// The text of an error without its kind.
pub(super) fn reason(error: StoreError) -> String {
    match error {
        StoreError::Unavailable(why) => why,
        other => other.to_string(),
    }
}
