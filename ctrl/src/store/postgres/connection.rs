//! One connection to PostgreSQL, which is reopened after any failure. Invariants: every request has a deadline, after
//! which its statement is cancelled; a server that could lose an acknowledged commit is refused; errors never contain the
//! URL, which may hold a password.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_postgres::config::Host;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::target::{PostgresSettings, Target};
use crate::store::StoreError;

/// How long one server gets for its whole handshake before the next is tried too.
const HEAD_START: Duration = Duration::from_secs(2);
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a cancelled statement gets to end before it is cancelled again.
const CANCEL_WAIT: Duration = Duration::from_millis(500);

type Params<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

pub(super) struct Connection {
    target: Target,
    runtime: Handle,
    open: Mutex<Option<Arc<Open>>>,
}

struct Open {
    client: Client,
    driver: AbortHandle,
}

impl Open {
    /// Ends the statements that still run. Closing the connection would not: a backend that waits for a standby or a lock
    /// keeps its slot until that wait is over.
    async fn cancel(&self, tls: MakeRustlsConnect) {
        let mut idle = std::pin::pin!(self.client.batch_execute(""));
        while timeout(CANCEL_WAIT, &mut idle).await.is_err() {
            _ = self.client.cancel_token().cancel_query(tls.clone()).await;
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Connection {
    pub(super) fn new(settings: &PostgresSettings) -> Result<Connection, StoreError> {
        let target = Target::new(settings).map_err(StoreError::Open)?;
        Ok(Connection { target, runtime: Handle::current(), open: Mutex::new(None) })
    }

    pub(super) async fn query(
        &self,
        statement: &str,
        params: Params<'_>,
        deadline: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let open = self.open().await?;
        // Above READ COMMITTED, the server rolls back a statement whose row has just changed. A session cannot choose its
        // level behind a pooler, so the statement is repeated instead.
        let attempts = async {
            loop {
                match open.client.query_typed(statement, params).await {
                    Err(error) if error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE) => {}
                    outcome => return outcome,
                }
            }
        };
        self.settle(&open, timeout(deadline, attempts).await.ok()).await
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
        self.settle(&open, timeout(OPEN_TIMEOUT, open.client.batch_execute(statements)).await.ok()).await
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
        if let Some(failed) = self.open.lock().await.take_if(|current| Arc::ptr_eq(current, open)) {
            let tls = self.target.tls.clone();
            self.runtime.spawn(timeout(OPEN_TIMEOUT, async move { failed.cancel(tls).await }));
        }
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
        timeout(OPEN_TIMEOUT, connect).await.unwrap_or_else(|_| Err(unavailable("timed out connecting")))
    }

    async fn connect(&self) -> Result<Open, StoreError> {
        let attempt =
            |server: &Config| connect_host(server.clone(), self.target.tls.clone(), self.runtime.clone());
        let open = first_of(self.target.servers.iter().map(attempt).collect()).await?;
        let durable = "SELECT current_setting('synchronous_commit') <> 'off'";
        match open.client.query_typed_one(durable, &[]).await.map_err(refused)?.get(0) {
            true => Ok(open),
            false => Err(unavailable(
                "synchronous_commit is off, so acknowledged changes could be lost; turn it on for this role",
            )),
        }
    }
}

/// Tries each address of one host.
async fn connect_host(server: Config, tls: MakeRustlsConnect, runtime: Handle) -> Result<Open, StoreError> {
    let mut addresses = Vec::new();
    if let ([Host::Tcp(name)], []) = (server.get_hosts(), server.get_hostaddrs()) {
        let found = tokio::net::lookup_host((name.as_str(), 0)).await;
        for address in found.map_err(|error| unavailable(&error.to_string()))? {
            let mut resolved = server.clone();
            resolved.hostaddr(address.ip());
            addresses.push(resolved);
        }
    } else {
        addresses.push(server);
    }
    let attempt = |server: Config| {
        let (tls, runtime) = (tls.clone(), runtime.clone());
        async move {
            let (client, driver) = server.connect(tls).await.map_err(refused)?;
            Ok(Open { client, driver: runtime.spawn(driver).abort_handle() })
        }
    };
    first_of(addresses.into_iter().map(attempt).collect()).await
}

/// Starts the attempts in order, and returns the first that succeeds. A frozen server still accepts connections, so the
/// next attempt starts when the previous one has failed or is slow.
async fn first_of<F>(attempts: Vec<F>) -> Result<Open, StoreError>
where
    F: Future<Output = Result<Open, StoreError>> + Send + 'static,
{
    let (mut waiting, mut running, mut failure) =
        (attempts.into_iter(), JoinSet::new(), unavailable("no host"));
    loop {
        if let Some(attempt) = waiting.next() {
            running.spawn(attempt);
        }
        match timeout(HEAD_START, running.join_next()).await {
            Ok(Some(Ok(Ok(open)))) => return Ok(open),
            Ok(Some(Ok(Err(error)))) => failure = error,
            Ok(None) => return Err(failure),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

fn refused(error: tokio_postgres::Error) -> StoreError {
    let why = crate::root_cause(&error);
    let advice = if why.contains("not valid for name") || why.contains("NotValidForName") {
        "; use a host name that the certificate has, or sslmode=verify-ca with postgres_ca"
    } else if why.contains("certificate") {
        "; set postgres_ca to the CA that signed the server's certificate"
    } else if why.contains("does not support TLS") {
        "; turn on `ssl` in the server, or allow plain text with sslmode=disable in postgres_url"
    } else {
        ""
    };
    unavailable(&format!("{why}{advice}"))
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
