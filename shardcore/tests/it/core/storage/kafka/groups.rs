//! Consumer groups.

use felix_datapath::projection::cache::Condition;
use felix_datapath::shard::request::{self, Reply};

use super::*;

pub fn join(member: &str, topics: &[&str]) -> JoinGroupRequest {
    let mut metadata = [[0, 0].as_slice(), &(topics.len() as u32).to_be_bytes()].concat();
    topics
        .iter()
        .for_each(|topic| metadata.extend([&(topic.len() as u16).to_be_bytes(), topic.as_bytes()].concat()));
    let protocol = join_group_request::JoinGroupRequestProtocol::default()
        .with_name(name("range"))
        .with_metadata(metadata.into());
    let request = JoinGroupRequest::default()
        .with_group_id(name("g"))
        .with_member_id(name(member))
        .with_protocol_type(name("consumer"));
    request.with_session_timeout_ms(10_000).with_rebalance_timeout_ms(20_000).with_protocols(vec![protocol])
}

/// The leader assigns each member its own id.
fn sync(joined: &JoinGroupResponse) -> SyncGroupRequest {
    let assign = |member: &join_group_response::JoinGroupResponseMember| {
        let id = member.member_id.clone();
        sync_group_request::SyncGroupRequestAssignment::default()
            .with_member_id(id.clone())
            .with_assignment(id.into_bytes())
    };
    let request =
        SyncGroupRequest::default().with_group_id(name("g")).with_generation_id(joined.generation_id);
    request
        .with_member_id(joined.member_id.clone())
        .with_assignments(joined.members.iter().map(assign).collect())
}

fn heartbeat(
    rig: &mut Rig,
    client: usize,
    joined: &JoinGroupResponse,
    instance: Option<&str>,
) -> Option<ResponseError> {
    let request =
        HeartbeatRequest::default().with_group_id(name("g")).with_generation_id(joined.generation_id);
    let request = request.with_member_id(joined.member_id.clone()).with_group_instance_id(instance.map(name));
    ResponseError::try_from_code(rig.call(client, 4, &request).error_code)
}

pub fn commit(member: &str, generation: i32, offset: i64) -> OffsetCommitRequest {
    let partition =
        offset_commit_request::OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = offset_commit_request::OffsetCommitRequestTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![partition]);
    let request = OffsetCommitRequest::default().with_group_id(name("g")).with_member_id(name(member));
    request.with_generation_id_or_member_epoch(generation).with_topics(vec![topic])
}

pub fn committed() -> OffsetFetchRequest {
    let topic = offset_fetch_request::OffsetFetchRequestTopic::default()
        .with_name(name("t"))
        .with_partition_indexes(vec![0]);
    OffsetFetchRequest::default().with_group_id(name("g")).with_topics(Some(vec![topic]))
}

fn try_commit(rig: &mut Rig, client: usize, request: &OffsetCommitRequest) -> Option<ResponseError> {
    ResponseError::try_from_code(rig.call(client, 8, request).topics[0].partitions[0].error_code)
}

fn position(rig: &mut Rig, client: usize) -> i64 {
    let response = rig.call(client, 7, &committed());
    assert_eq!((response.error_code, response.topics[0].partitions[0].error_code), (0, 0));
    response.topics[0].partitions[0].committed_offset
}

/// Joins an empty group and completes its generation.
fn join_alone(rig: &mut Rig, client: usize, request: &JoinGroupRequest) -> JoinGroupResponse {
    let version = if request.group_instance_id.is_some() { 7 } else { 3 };
    let joined = rig.call(client, version, request);
    assert_eq!(rig.call(client, 5, &sync(&joined)).assignment, joined.member_id.as_bytes());
    joined
}

/// Reads or writes a key of the groups cache behind the coordinator's back.
fn cache(rig: &mut Rig, key: &'static str, value: Option<&'static str>) -> Reply {
    let key = Bytes::from(key);
    let request = match value {
        Some(value) => request::Request::CachePut {
            key,
            value: value.into(),
            ttl_ms: None,
            condition: Condition::Always,
        },
        None => request::Request::CacheGet { key },
    };
    caches::send(&mut rig.broker, 1, request);
    rig.run(20);
    let Some(ShardOutput::Replied { reply, .. }) = rig.broker.outputs.pop() else { panic!("no reply") };
    reply
}

/// The document under a key of the groups cache.
fn document(rig: &mut Rig, key: &'static str) -> String {
    let Reply::Value { value: Some(value), .. } = cache(rig, key, None) else { panic!("{key} is missing") };
    String::from_utf8(value.to_vec()).unwrap()
}

#[test]
fn a_generation_and_its_offsets_survive_a_crash_without_a_rebalance() {
    let mut rig = Rig::new();
    let (a, b) = (rig.client(ALL), rig.client(ALL));
    let first = join_alone(&mut rig, a, &join("", &["t"]));
    let invited = rig.call(b, 7, &join("", &["t"]));
    assert_eq!(invited.error_code, ResponseError::MemberIdRequired.code());
    rig.send(b, 7, &join(&invited.member_id, &["t"]));
    rig.run(20);
    assert_eq!(heartbeat(&mut rig, a, &first, None), Some(ResponseError::RebalanceInProgress));
    assert_eq!(try_commit(&mut rig, a, &commit(&first.member_id, 1, 5)), None);
    let leader = rig.call(a, 7, &join(&first.member_id, &["t"]));
    let follower: JoinGroupResponse = rig.receive(b, 7);
    assert_eq!((leader.generation_id, leader.members.len(), follower.members.len()), (2, 2, 0));
    rig.send(b, 5, &sync(&follower));
    rig.run(100);
    assert!(rig.is_silent(b), "a follower waits for the assignments");
    rig.call(a, 5, &sync(&leader));
    assert_eq!(rig.receive::<SyncGroupResponse>(b, 5).assignment, follower.member_id.as_bytes());

    let mut rig = rig.restart();
    let client = rig.client(ALL);
    assert_eq!((heartbeat(&mut rig, client, &follower, None), position(&mut rig, client)), (None, 5));
    assert_eq!(
        try_commit(&mut rig, client, &commit(&first.member_id, 1, 6)),
        Some(ResponseError::IllegalGeneration)
    );
    assert_eq!(try_commit(&mut rig, client, &commit("", -1, 6)), Some(ResponseError::UnknownMemberId));
    let mut after = |ms| {
        rig.run(ms);
        heartbeat(&mut rig, client, &follower, None)
    };
    assert_eq!(
        [after(6_000), after(6_000)],
        [None, Some(ResponseError::RebalanceInProgress)],
        "the leader expires"
    );
    rig.finish();
}

#[test]
fn a_static_member_returns_without_a_rebalance_and_fences_its_predecessor() {
    let mut rig = Rig::new();
    let (client, request) = (rig.client(ALL), join("", &["t"]).with_group_instance_id(Some(name("i"))));
    let old = join_alone(&mut rig, client, &request);
    let new = rig.call(client, 7, &request);
    assert_eq!((new.generation_id, new.members.len()), (old.generation_id, 0));
    assert_eq!(rig.call(client, 5, &sync(&new)).assignment, old.member_id.as_bytes());
    assert_eq!(heartbeat(&mut rig, client, &old, Some("i")), Some(ResponseError::FencedInstanceId));
    assert_eq!(
        rig.call(client, 7, &join("", &["t", "u"]).with_group_instance_id(Some(name("i")))).generation_id,
        2
    );
    rig.finish();
}

#[test]
fn a_static_leader_learns_that_it_still_leads_if_it_can_skip_the_assignment() {
    let mut rig = Rig::new();
    let (a, b) = (rig.client(ALL), rig.client(ALL));
    let instance = |id| join("", &["t"]).with_group_instance_id(Some(name(id)));
    let first = join_alone(&mut rig, a, &instance("leader"));
    rig.send(b, 9, &instance("follower"));
    rig.run(20);
    let old = rig.call(a, 9, &instance("leader").with_member_id(first.member_id));
    assert!(!old.skip_assignment && !rig.receive::<JoinGroupResponse>(b, 9).skip_assignment);
    rig.call(a, 5, &sync(&old));

    let new = rig.call(a, 9, &instance("leader"));
    assert_eq!((&new.leader, new.members.len(), new.skip_assignment), (&new.member_id, 2, true));
    assert_eq!(rig.call(a, 5, &sync(&new).with_assignments(Vec::new())).assignment, old.member_id.as_bytes());
    let follower = rig.call(b, 9, &instance("follower"));
    assert_eq!(
        (&follower.leader, follower.members.len(), follower.skip_assignment),
        (&new.member_id, 0, false)
    );
    // The leader has seen a new partition.
    rig.send(a, 9, &instance("leader").with_member_id(new.member_id));
    rig.run(20);
    assert_eq!(heartbeat(&mut rig, b, &follower, None), Some(ResponseError::RebalanceInProgress));
    rig.finish();
}

#[test]
fn an_empty_group_waits_for_further_members_but_not_beyond_the_rebalance_timeout() {
    let disk = empty_disk(256 * MIB);
    let delay = Duration::from_secs(3);
    let mut rig = Rig::over(TestBroker::with_rebalance_delay(disk, &|| settings(Fsync::OnCommit), 1, delay));
    for (count, wait_ms) in [(1, 3_000), (3, 7_000), (10, 20_000)] {
        let clients = Vec::from_iter((0..count).map(|_| rig.client(ALL)));
        for &client in &clients {
            rig.send(client, 3, &join("", &["t"]));
            rig.run(if client == clients[count - 1] { 0 } else { 2_000 });
        }
        rig.run(wait_ms - 2_000 * (count as u64 - 1) - 200);
        assert!(clients.iter().all(|client| rig.is_silent(*client)), "{count} members");
        rig.run(700);
        assert!(!clients.iter().any(|client| rig.is_silent(*client)), "{count} members");
        let joined =
            Vec::from_iter(clients.iter().map(|client| rig.receive::<JoinGroupResponse>(*client, 3)));
        assert_eq!(joined.iter().map(|response| response.members.len()).sum::<usize>(), count);
        if count == 1 {
            rig.call(clients[0], 5, &sync(&joined[0]));
            rig.send(clients[0], 3, &join(&joined[0].member_id, &["t"]));
            rig.run(100);
            assert!(!rig.is_silent(clients[0]), "later rebalances do not wait");
        }
        // The members expire.
        rig.run(11_000);
    }
    rig.finish();
}

#[test]
fn offsets_go_with_their_deleted_topic_but_outlast_one_that_is_only_missing() {
    const STORED: &str = r#"{"streams":{"sim/deleted":{"incarnation":7,"offsets":{"0":1}},
        "sim/missing":{"incarnation":8,"offsets":{"0":1}}}}"#;
    let mut rig = Rig::new();
    let mut client = rig.client(ALL);
    cache(&mut rig, "sim/offsets/g", Some(STORED));
    let kept = |rig: &mut Rig, client| {
        assert_eq!(try_commit(rig, client, &commit("", -1, 5)), None);
        let offsets = document(rig, "sim/offsets/g");
        ["sim/deleted", "sim/missing"].map(|stream| offsets.contains(stream))
    };
    assert_eq!(kept(&mut rig, client), [true, true]);
    rig.change_cluster(|cluster| cluster.deleted_streams = Arc::new([7].into()));
    assert_eq!(kept(&mut rig, client), [false, true]);
    for (hours, is_kept) in [(7 * 24 - 1, true), (7 * 24 + 1, false)] {
        // Joining reloads the group, which restarts the count. The member keeps it loaded while the time passes.
        join_alone(&mut rig, client, &join("", &["t"]));
        assert_eq!(position(&mut rig, client), 5);
        rig.broker.now += Duration::from_secs(hours * 3_600);
        client = rig.client(ALL);
        assert_eq!(kept(&mut rig, client), [false, is_kept]);
    }
}

#[test]
fn a_group_needs_permission_on_all_of_its_topics() {
    let mut rig = Rig::new();
    let (owner, consumer) = (rig.client(ALL), rig.client(&["stream.subscribe"]));
    let outsider = rig.client(&["stream.subscribe:stream:acme/sim/u"]);
    let (joined, denied) =
        (join_alone(&mut rig, owner, &join("", &["t"])), ResponseError::GroupAuthorizationFailed);
    assert_eq!(try_commit(&mut rig, owner, &commit(&joined.member_id, 1, 5)), None);
    assert_eq!(rig.call(outsider, 3, &join("", &["u"])).error_code, denied.code());
    assert_eq!(heartbeat(&mut rig, outsider, &joined, None), Some(denied));
    assert_eq!(
        try_commit(&mut rig, outsider, &commit(&joined.member_id, 1, 9)),
        Some(ResponseError::TopicAuthorizationFailed)
    );
    let listed = |client| rig.call(client, 4, &ListGroupsRequest::default()).groups.len();
    assert_eq!([owner, outsider].map(listed), [1, 0]);
    let delete = |rig: &mut Rig, client| {
        rig.call(client, 2, &DeleteGroupsRequest::default().with_groups_names(vec![name("g")])).results[0]
            .error_code
    };
    assert_eq!(delete(&mut rig, owner), ResponseError::NonEmptyGroup.code());
    rig.run(11_000);
    assert_eq!(
        [consumer, owner, owner].map(|client| delete(&mut rig, client)),
        [denied.code(), 0, ResponseError::GroupIdNotFound.code()]
    );
    assert_eq!(
        (position(&mut rig, owner), rig.call(owner, 4, &ListGroupsRequest::default()).groups.len()),
        (-1, 0)
    );
    assert_eq!(try_commit(&mut rig, owner, &commit("", -1, 1)), None);
    rig.finish();
}

#[test]
fn a_replaced_coordinator_overwrites_nothing_and_a_recreated_topic_starts_without_offsets() {
    let (mut rig, client) = Rig::connected();
    assert_eq!(try_commit(&mut rig, client, &commit("", -1, 5)), None);
    cache(&mut rig, "sim/offsets/g", Some(r#"{"streams":{"sim/t":{"incarnation":1,"offsets":{"0":9}}}}"#));
    assert_eq!(try_commit(&mut rig, client, &commit("", -1, 6)), Some(ResponseError::NotCoordinator));
    assert_eq!(position(&mut rig, client), 9);
    rig.incarnation += 1;
    rig.route(Vec::new());
    assert_eq!(position(&mut rig, client), -1);
    cache(&mut rig, "sim/offsets/g", Some("damaged"));
    rig.run(11_000);
    assert_eq!(rig.call(client, 7, &committed()).error_code, ResponseError::UnknownServerError.code());
    rig.finish();
}

#[test]
fn the_offsets_of_an_idle_group_expire_after_seven_days() {
    let (mut rig, client) = Rig::connected();
    assert_eq!(try_commit(&mut rig, client, &commit("", -1, 5)), None);
    for (hours, kept) in [(7 * 24 - 1, true), (2, false)] {
        rig.broker.now += Duration::from_secs(hours * 3_600);
        rig.broker.unix_ms += hours * 3_600_000;
        rig.run(100);
        let reply = cache(&mut rig, "sim/offsets/g", None);
        assert!(matches!(&reply, Reply::Value { value, .. } if value.is_some() == kept), "{reply:?}");
    }
}

#[test]
fn the_golden_group_is_read_and_written_unchanged() {
    let (offsets, members) =
        include_str!("../../../../golden/kafka-group.txt").trim_end().split_once('\n').unwrap();
    let (mut rig, client) = Rig::connected();
    let written =
        [cache(&mut rig, "sim/offsets/g", Some(offsets)), cache(&mut rig, "sim/members/g", Some(members))];
    assert_eq!(written, [Reply::Written, Reply::Written]);
    let member = JoinGroupResponse::default().with_member_id(name("i-1")).with_generation_id(4);
    assert_eq!(rig.call(client, 5, &sync(&member)).assignment, b"mine"[..]);
    assert_eq!(rig.call(client, 7, &committed()).topics[0].partitions[0].metadata.as_deref(), Some("note"));
    // Both documents are written again when the member is replaced and commits.
    let new = rig.call(client, 7, &join("", &["t"]).with_group_instance_id(Some(name("i"))));
    let mut request = commit(&new.member_id, 4, 42);
    request.topics[0].partitions[0].committed_metadata = Some(name("note"));
    assert_eq!(try_commit(&mut rig, client, &request), None);
    for (key, golden) in [("sim/offsets/g", offsets), ("sim/members/g", members)] {
        assert_eq!(document(&mut rig, key), golden.replace("i-1", &new.member_id));
    }
}

#[test]
fn random_members_always_settle_in_one_generation() {
    for seed in 0..10 {
        let (mut rig, mut rng) = (Rig::new(), SimRng::new(seed));
        let (mut clients, mut ids) = (Vec::new(), vec![String::new()]);
        for _ in 0..60 {
            let (client, id) = (rig.client(ALL), ids[rng.below(ids.len() as u64) as usize].clone());
            let described =
                rig.call(client, 5, &DescribeGroupsRequest::default().with_groups(vec![name("g")]));
            ids = described.groups[0]
                .members
                .iter()
                .map(|member| member.member_id.to_string())
                .chain([String::new()])
                .collect();
            let instance = [None, Some(name("i")), Some(name("j"))][rng.below(3) as usize]
                .clone()
                .filter(|_| id.is_empty());
            let joined = JoinGroupResponse::default()
                .with_member_id(name(&id))
                .with_generation_id(rng.below(8) as i32);
            match rng.below(5) {
                0 => rig.send(
                    client,
                    2,
                    &LeaveGroupRequest::default().with_group_id(name("g")).with_member_id(name(&id)),
                ),
                1 => (0..8).for_each(|generation| {
                    rig.send(client, 5, &sync(&joined).with_generation_id(generation))
                }),
                _ => rig.send(
                    client,
                    if instance.is_some() { 7 } else { 3 },
                    &join(&id, &["t"]).with_group_instance_id(instance),
                ),
            }
            clients.push(client);
            rig.run([5, 5, 5, 4_000][rng.below(4) as usize]);
        }
        (0..5).for_each(|_| rig.run(20_000));
        assert!(clients.iter().all(|client| !rig.pipes.all[*client].received.is_empty()), "seed {seed}");
        let client = rig.client(ALL);
        assert_eq!(join_alone(&mut rig, client, &join("", &["t"])).members.len(), 1, "seed {seed}");
        rig.finish();
    }
}

#[test]
fn a_committed_leader_epoch_is_returned_with_its_offset_only() {
    let commit_epoch = |rig: &mut Rig, client, epoch| {
        let mut request = commit("", -1, 7);
        request.topics[0].partitions[0].committed_leader_epoch = epoch;
        assert_eq!(try_commit(rig, client, &request), None);
    };
    let epochs = |rig: &mut Rig, client| {
        let group = offset_fetch_request::OffsetFetchRequestGroup::default().with_group_id(name("g"));
        let batched = OffsetFetchRequest::default().with_groups(vec![group.with_topics(None)]);
        assert_eq!(rig.call(client, 4, &committed()).topics[0].partitions[0].committed_offset, 7);
        [
            rig.call(client, 7, &committed()).topics[0].partitions[0].committed_leader_epoch,
            rig.call(client, 9, &batched).groups[0].topics[0].partitions[0].committed_leader_epoch,
        ]
    };
    let (mut rig, client) = Rig::connected();
    commit_epoch(&mut rig, client, 5);
    assert_eq!(epochs(&mut rig, client), [5; 2]);
    let golden =
        r#"{"streams":{"sim/t":{"incarnation":1,"offsets":{"0":7}}},"leader_epochs":{"sim/t":{"0":5}}}"#;
    assert_eq!(document(&mut rig, "sim/offsets/g"), golden);
    let released: felix_control::KafkaOffsets = serde_json::from_str(golden).unwrap();
    assert_eq!(released.streams["sim/t"].offsets[&0], 7);
    let mut rig = rig.restart();
    let client = rig.client(ALL);
    assert_eq!(epochs(&mut rig, client), [5; 2]);
    commit_epoch(&mut rig, client, -1);
    assert_eq!(epochs(&mut rig, client), [-1; 2]);
}
