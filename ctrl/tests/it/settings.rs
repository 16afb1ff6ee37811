//! Cluster-wide settings, with the test acting as the brokers.

use felix_ctrl::access::vault::Vault;
use felix_ctrl::process::plane::Settings;
use felix_ctrl::store::row;
use serde_json::{Value, json};

use crate::harness::{Reply, TestApi, stream_with};

const PATH: &str = "/v1/cluster/settings";
const SECRET: &str = "hunter2";

fn bucket(endpoint: &str, secret: &str) -> Value {
    let store =
        json!({"url": "s3://b", "endpoint": endpoint, "access_key_id": "id", "secret_access_key": secret});
    json!({"offload_stores": {"far": store}})
}

fn assert_refused(reply: &Reply, status: u16, cause: &str) {
    let message = reply.json()["message"].to_string();
    assert!(
        reply.status == status && message.contains(cause) && !message.contains(SECRET),
        "{}",
        reply.json()
    );
}

impl TestApi {
    async fn with_store_key() -> TestApi {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "k".repeat(32)).unwrap();
        let settings = Settings { vault: Vault::read(Some(file.path())).unwrap(), ..Settings::default() };
        TestApi::with(settings).await
    }

    async fn set(&self, settings: Value) -> Reply {
        self.patch(PATH, json!({"settings": settings})).await
    }

    /// Reports that broker `a` has found `id` in the cluster's store `far`. Returns the id that the cluster expects.
    async fn report_id(&self, revision: &Value, id: &str) -> Value {
        let report = json!({"revision": 1, "stores": [{"name": "far", "region": "local", "location": "s3://b"}],
            "store_ids": {"far": id}, "stores_revision": revision, "checks": {"far": {"inherited": true, "passed": true}}});
        self.post("/v1/nodes/a/tiers", report).await.json()["store_ids"]["far"].clone()
    }

    async fn stores_for_broker(&self) -> Value {
        self.get("/v1/auth/snapshot?node_id=a").await.json()["stores"].clone()
    }
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_change_is_refused_whole_and_shows_no_secret() {
    let api = TestApi::new().await;
    for (mut settings, cause) in [
        (json!({"region_bridge": "a>b"}), "did you mean `region_bridges`"),
        (json!({"fsync": null}), "these are: backup_dir"),
        (json!({"region_bridges": "eu-us"}), "SOURCE>DESTINATION"),
        (json!({"backup_dir": "backups"}), "absolute path"),
        (json!({"backup_dir": ""}), "felix cluster unset"),
        (json!({"offload_dir": "s3://b"}), "expected a directory"),
        (json!({"offload_dir": 7}), "expected a string"),
        (json!({"oidc_allowed_algorithms": "ES256,HS256"}), "`HS256` is not one of"),
        (json!({"oidc_ca": "/etc/ca.pem"}), "no PEM certificate"),
        (json!({"oidc_proxy": format!("me:{SECRET}@proxy")}), "expected an http://"),
        (json!({"offload_stores": {"a": SECRET}}), "expected an object"),
        (json!({"offload_stores": {"a": {"bucket": "b"}}}), "unknown field `bucket`"),
        (json!({"backup_dir": "/a", "offload_stores": {"backup": {"directory": "/b"}}}), "both define"),
        (bucket("host:9000", SECRET), "must look like https://host"),
        (bucket("http://127.0.0.1:1", SECRET), "without store_key_file"),
    ] {
        settings["oidc_allow_private_addresses"] = json!(true);
        assert_refused(&api.set(settings).await, 400, cause);
    }
    let items = api.get(PATH).await.json()["items"].clone();
    assert!(items.as_array().unwrap().iter().all(|item| item["value"].is_null()), "{items}");
}

#[tokio::test(start_paused = true)]
async fn only_brokers_get_a_stores_secret() {
    let api = TestApi::with_store_key().await;
    let mut settings = bucket("http://127.0.0.1:1", SECRET);
    settings["oidc_proxy"] = json!(format!("http://me:{SECRET}@127.0.0.1:1"));
    assert_eq!(api.set(settings).await.status, 200);
    assert_eq!(api.stores_for_broker().await["definitions"]["far"]["secret_access_key"], SECRET);
    let viewer = api.token("t", &["node.view:cluster:*"]).await;
    let mut shown = vec![api.plane.ledger.get::<Value>(row::settings()).unwrap().unwrap()];
    shown.push(api.send("GET", "/v1/auth/snapshot?node_id=a", Some(&viewer), None).await.json());
    for path in [PATH, "/v1/audit", "/v1/cluster/definitions", "/v1/cluster/health"] {
        shown.push(api.get(path).await.json());
    }
    assert_eq!(shown[2]["items"][2]["value"], "far=s3://b");
    assert!(!json!(shown).to_string().contains(SECRET), "{shown:?}");
}

#[tokio::test(start_paused = true)]
async fn the_golden_row_opens_with_its_secrets() {
    let proxy = format!("http://me:{SECRET}@127.0.0.1:1");
    let mut settings = bucket("http://127.0.0.1:1", SECRET);
    settings["oidc_proxy"] = json!(proxy);
    settings["backup_dir"] = json!("/backups");
    settings["offload_dir"] = json!("/tiers");
    settings["oidc_allow_private_addresses"] = json!(true);
    settings["oidc_allowed_algorithms"] = json!("ES256,RS256");
    settings["region_bridges"] = json!("eu>us");
    let current = TestApi::with_store_key().await;
    assert_eq!(current.set(settings).await.status, 200);

    // Encryption takes a random nonce, so the test compares what the two rows mean rather than their bytes.
    let golden: Value = serde_json::from_str(include_str!("../golden/cluster-settings.json")).unwrap();
    let revision = golden["stores_revision"].clone();
    let stored = TestApi::with_store_key().await;
    stored.edit_rows(move |tx| tx.put(b"cluster\0settings".to_vec(), &golden)).await;
    assert_eq!(stored.get(PATH).await.json()["items"], current.get(PATH).await.json()["items"]);
    assert_eq!(stored.plane.cluster_settings().unwrap().idp.proxy, Some(proxy));
    let stores = stored.stores_for_broker().await;
    assert_eq!(stores["revision"], revision);
    assert_eq!(stores["definitions"], current.stores_for_broker().await["definitions"]);
    assert_eq!(stores["definitions"]["far"]["secret_access_key"], SECRET);
}

#[tokio::test(start_paused = true)]
async fn a_store_with_a_history_changes_its_place_only_while_no_broker_uses_it() {
    let api = TestApi::with_store_key().await;
    let (first, second, third) = ("http://127.0.0.1:1", "http://127.0.0.1:2", "http://127.0.0.1:3");
    api.register("a", 7_000).await;
    assert_eq!(api.set(bucket(first, SECRET)).await.status, 200);
    let old = api.stores_for_broker().await["revision"].clone();
    assert_eq!(api.report_id(&old, "one").await, "one");

    // Without a history it starts over, and a late report of the old place does not count.
    assert!(api.set(bucket(second, SECRET)).await.json()["warnings"].to_string().contains("stay there"));
    assert_eq!(api.report_id(&old, "one").await, Value::Null);
    let new = api.stores_for_broker().await["revision"].clone();
    assert_eq!(api.report_id(&new, "two").await, "two");

    let tiered = stream_with("s", json!({"tier": {"store": "far"}}));
    assert_eq!(api.create_stream(tiered).await.status, 201);
    assert_refused(&api.set(bucket(third, SECRET)).await, 409, "move-history");
    assert_refused(&api.set(json!({"offload_stores": null})).await, 409, "cannot be removed");
    assert_eq!(api.set(bucket(second, "rotated")).await.status, 200);

    // No running broker has the store any more.
    assert_eq!(api.post("/v1/nodes/a/tiers", json!({})).await.status, 200);
    assert_refused(&api.set(json!({"offload_stores": null})).await, 409, "cannot be removed");
    assert_eq!(api.set(bucket(third, "rotated")).await.status, 200);
    let moved = api.stores_for_broker().await["revision"].clone();
    assert_eq!(api.report_id(&moved, "three").await, "two", "the new place must be a copy");
}

#[tokio::test(start_paused = true)]
async fn a_default_store_lifts_an_older_streams_retention_only_by_force_and_a_new_stream_shows_its_tier() {
    let api = TestApi::new().await;
    let limited = |name| stream_with(name, json!({"retention": {"max_age_seconds": 10}}));
    assert_eq!(api.set(json!({"backup_dir": "/b"})).await.status, 200);
    assert_eq!(api.create_stream(limited("new")).await.json()["tier"], Value::Null);
    assert_eq!(
        api.send_as_older_cli("POST", "/v1/tenants/t/namespaces/n/streams", limited("pii")).await.status,
        201
    );
    assert_refused(
        &api.set(json!({"offload_dir": "/d"})).await,
        409,
        "1 stream(s) with a retention limit, such as `t/n/pii`",
    );
    assert_eq!(api.patch(PATH, json!({"settings": {"offload_dir": "/d"}, "force": true})).await.status, 200);
    let tier = &api.create_stream(limited("later")).await.json()["tier"];
    assert_eq!((&tier["store"], &tier["retention"]["max_age_seconds"]), (&json!("default"), &json!(10)));
}

#[tokio::test(start_paused = true)]
async fn bridges_and_provider_settings_apply_at_once_unless_the_instance_has_its_own() {
    for overrides in [false, true] {
        let mut settings = Settings::default();
        settings
            .instance
            .overrides
            .extend(["region_bridges", "oidc_allow_private_addresses"].map(str::to_owned));
        settings.instance.overrides.retain(|_| overrides);
        let api = TestApi::with(settings).await;
        let version = api.get("/v1/nodes?since=0").await.json()["version"].clone();
        let set =
            api.set(json!({"region_bridges": "eu > us", "oidc_allow_private_addresses": true})).await.json();
        assert_eq!(set["items"][7]["value"], "eu>us");
        assert_eq!(set["items"][7]["overridden_by"].as_array().unwrap().len(), usize::from(overrides));
        let nodes = api.get("/v1/nodes?since=0").await.json();
        assert_ne!(nodes["version"], version, "brokers are woken");
        assert_eq!(nodes["region_bridges"] == json!([["eu", "us"]]), !overrides);
        assert_eq!(
            api.plane.supervise(|supervisor, _| supervisor.policy.bridges.allows(Some("eu"), "us")).unwrap(),
            !overrides
        );
        let issuer = json!({"issuer": "https://127.0.0.1:1", "audiences": ["felix"]});
        assert_eq!(api.post("/v1/tenants/t/idp-issuers", issuer).await.status.is_success(), !overrides);
    }
}
