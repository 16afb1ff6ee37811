//! Tokens whose key or tenant was deleted, including requests that were in flight at the time.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::Request;
use felix_ctrl::process::plane::{ControlPlane, Settings};
use felix_ctrl::store::{MemoryStore, row};
use hyper::body::Frame;
use serde_json::json;
use tokio::sync::oneshot;

use crate::harness::{ADMIN, TestApi, call};

/// A request body that arrives when the test sends it.
struct LateBody(Option<oneshot::Receiver<&'static str>>);

impl HttpBody for LateBody {
    type Data = Bytes;
    type Error = oneshot::error::RecvError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Some(receiver) = &mut self.0 else { return Poll::Ready(None) };
        let text = ready!(Pin::new(receiver).poll(cx));
        self.0 = None;
        Poll::Ready(Some(text.map(|text| Frame::data(text.into()))))
    }
}

/// The id of a new service key, and a token for it.
pub async fn key_token(api: &TestApi) -> (String, String) {
    let key = api.post("/v1/tenants/t/service-keys", json!({"principal": "app", "permissions": ADMIN})).await;
    let body = json!({"refresh_token": key.json()["key"], "audience": "felix-controlplane"});
    let issued = api.send("POST", "/v1/tenants/t/token/refresh", None, Some(body)).await.json();
    (key.json()["id"].as_str().unwrap().to_owned(), issued["felix_token"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn requests_in_flight_fail_once_their_key_is_deleted() {
    let api = TestApi::new().await;
    let (id, token) = key_token(&api).await;
    let seq = api.get("/v1/namespaces/snapshot").await.json()["next_seq"].clone();
    let path = format!("/v1/namespaces/changes?since={seq}&wait_ms=20000");
    let (sender, body) = oneshot::channel();
    let request =
        Request::post("/v1/tenants/t/namespaces").header("authorization", format!("Bearer {token}"));
    let request = request.body(Body::new(LateBody(Some(body)))).unwrap();
    let revoke = async {
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        assert_eq!(api.delete(&format!("/v1/tenants/t/service-keys/{id}")).await.status, 204);
        sender.send(r#"{"namespace": "late"}"#).unwrap();
        assert_eq!(api.post("/v1/tenants/t/namespaces", json!({"namespace": "secret"})).await.status, 201);
    };
    let (poll, write, ()) =
        tokio::join!(api.send("GET", &path, Some(&token), None), call(&api.public, request), revoke);
    assert_eq!([poll.outcome().0, write.outcome().0], [401, 401]);
}

#[tokio::test]
async fn a_tenant_that_an_older_release_deleted_is_found_in_the_audit_log() {
    let store = Arc::new(MemoryStore::default());
    let api = TestApi::over(store.clone(), Settings::default()).await;
    api.bootstrap_tenant("u").await;
    assert_eq!(api.delete("/v1/tenants/%75").await.status, 204);
    api.bootstrap_tenant("u").await;
    let token = api.token("u", &["tenant.manage:tenant:u"]).await;
    let sees_deletion = async || {
        let entries = api.send("GET", "/v1/audit", Some(&token), None).await.json()["items"].to_string();
        assert!(entries.contains("initialize"), "{entries}");
        entries.contains("DELETE")
    };
    assert!(!sees_deletion().await);
    api.edit_rows(|tx| tx.delete_under(&row::tenant_deletion("")).unwrap()).await;
    assert!(sees_deletion().await);
    ControlPlane::open(store, Settings::default()).unwrap();
    assert!(!sees_deletion().await);
}
