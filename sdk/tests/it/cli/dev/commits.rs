//! `felix commit` and `felix state` with the real servers of `felix dev`, whose binaries are next to `felix`.

use crate::cli::Dev;

use serde_json::json;

#[test]
fn commits_and_their_state_outlive_a_killed_broker() {
    let dev = Dev::start("");
    dev.run("state get orders order-7 paid").fails(5, "`paid` has no value");
    let first = dev.json("commit orders order-7 made --put paid=no --put items=3");
    assert_eq!(first["offset"], 0, "{first}");
    let shard = first["shard"].as_u64().unwrap();
    let second = dev.json("commit orders order-7 paid --put paid=yes --delete items");
    assert_eq!(second, json!({ "shard": shard, "offset": 1 }));
    let at = |offset: &str| {
        dev.run(&format!("commit orders order-7 sent --put sent=yes --expect-offset {offset}"))
    };
    at("1").fails(4, "next offset is 2");
    let paid = json!({ "key": "paid", "value": "yes", "version": 1, "as_of": 1 });
    assert_eq!(dev.json("state get orders order-7 paid"), paid);
    dev.restart("broker");
    assert_eq!(dev.json("state get orders order-7 paid"), paid);
    dev.run("state get orders order-7 items").fails(5, "`items` has no value");
    at("0").fails(4, "next offset is");
    let (offset, applied) =
        (2..).map(|next: u64| (next, at(&next.to_string()))).find(|(_, done)| done.status == 0).unwrap();
    assert_eq!(applied.ok(), format!("{shard}/{offset}\n"));
    let sent = json!({ "key": "sent", "value": "yes", "version": offset, "as_of": offset });
    assert_eq!(dev.json("state get orders order-7 sent"), sent);
    assert_eq!(dev.read("orders"), "made\npaid\nsent\n");
    assert_eq!(dev.run("group poll orders g --ack --until-empty").ok().lines().count(), 3);
    dev.run("commit events e x").fails(4, "durable");
    dev.run("state get events e k").fails(4, "durable");
    dev.run("commit nowhere e x").fails(5, "there is no stream `");
    dev.stop();
}
