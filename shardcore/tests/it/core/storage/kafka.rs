//! Kafka clients of core 1, over in-memory sockets. Partition 1 is on core 1; the others and the groups are on core 0.

mod configs;
mod fetches;
mod groups;
mod large;
mod order;
mod records;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use felix_control::{KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE};
use felix_datapath::cluster::{Broker, Cluster};
use felix_datapath::fixtures::credentials::{Credentials, NAMESPACE, TENANT};
use felix_kafka::messages::*;
use felix_kafka::{APIS, ResponseError, StrBytes};
use felix_runtime::tcp::{Flow, Streams, TcpEvent, TcpKey};
use felix_wire::id::NodeId;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};

use super::*;

const ALL: &[&str] = &["stream.publish", "stream.subscribe", "stream.manage"];
/// The broker's clocks start at 1 s.
const EXPIRES_S: u64 = 100_000;

#[derive(Default)]
struct Pipe {
    sent: BytesMut,
    received: BytesMut,
    /// The client has closed the socket; the broker has closed it; the client does not read.
    hung_up: bool,
    closed: bool,
    stalled: bool,
}

#[derive(Default)]
struct Pipes {
    all: Vec<Pipe>,
    events: Vec<(TcpKey, TcpEvent)>,
}

impl Streams for Pipes {
    fn poll(&mut self, events: &mut Vec<(TcpKey, TcpEvent)>) -> bool {
        events.append(&mut self.events);
        false
    }

    fn read(&mut self, key: TcpKey, out: &mut BytesMut, max: usize) -> Flow {
        let pipe = &mut self.all[key.0 as usize];
        out.put(pipe.sent.split_to(max.min(pipe.sent.len())));
        match (pipe.sent.is_empty(), pipe.hung_up) {
            (false, _) => Flow::Open,
            (true, false) => Flow::Blocked,
            (true, true) => Flow::Closed,
        }
    }

    fn write(&mut self, key: TcpKey, chunks: &mut VecDeque<Bytes>) -> Flow {
        let pipe = &mut self.all[key.0 as usize];
        if pipe.stalled {
            return if pipe.hung_up { Flow::Closed } else { Flow::Blocked };
        }
        pipe.received.extend(chunks.drain(..));
        Flow::Open
    }

    fn peer_certificates(&self, _: TcpKey) -> Vec<rustls_pki_types::CertificateDer<'static>> {
        Vec::new()
    }

    fn close(&mut self, key: TcpKey) {
        self.all[key.0 as usize].closed = true;
    }
}

struct Rig {
    broker: TestBroker,
    pipes: Pipes,
    /// The topic's incarnation.
    incarnation: u64,
    partitions: u32,
    /// The requests and cancels that the clients' core has sent to shards of the other.
    shard_requests: usize,
    version: u64,
    /// The latest routes of `route`.
    routes: Arc<Routes>,
}

impl Rig {
    fn new() -> Rig {
        Rig::over((TestBroker::new(Fsync::OnCommit), Vec::new()))
    }

    /// A broker, and a client of it with all permissions.
    fn connected() -> (Rig, usize) {
        let mut rig = Rig::new();
        let client = rig.client(ALL);
        (rig, client)
    }

    fn restart(self) -> Rig {
        Rig::over(self.broker.kill_and_recover(Fsync::OnCommit))
    }

    fn over((mut broker, found): (TestBroker, Vec<LogState>)) -> Rig {
        for core in &mut broker.cores {
            core.enable_kafka();
            core.handle_admin(broker.now, ToCore::Keys(Credentials::get().keys(1, broker.now, true)));
        }
        let mut rig = Rig {
            broker,
            pipes: Pipes::default(),
            incarnation: 1,
            partitions: 2,
            shard_requests: 0,
            version: 0,
            routes: Arc::default(),
        };
        rig.route(found);
        rig
    }

    fn route(&mut self, mut found: Vec<LogState>) {
        let here = |core| Owner::Here { core: CoreId(core), generation: Generation(1) };
        let name = |namespace: &str, stream: &str| StreamName {
            tenant: TENANT.into(),
            namespace: namespace.into(),
            stream: stream.into(),
        };
        let (uid, incarnation) = (StreamUid(self.incarnation), Incarnation(self.incarnation));
        let topic = StreamRoute {
            uid,
            incarnation,
            name: name(NAMESPACE, "t"),
            owners: (0..self.partitions).map(|shard| here((shard == 1).into())).collect(),
            ..(*self.broker.route(here(0))).clone()
        };
        let groups = StreamRoute {
            name: name(KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE),
            ..(*caches::cache_route()).clone()
        };
        let mut logs: Vec<_> = (0..self.partitions)
            .map(|shard| (usize::from(shard == 1), topic.log_key(LogRole::Records, ShardIndex(shard))))
            .collect();
        logs.extend(groups.log_keys(ShardIndex(0)).filter(|_| self.version == 0).map(|key| (0, key)));
        for (core, key) in logs {
            self.broker.open_log(core, key, &mut found);
        }
        let mut routes = Routes::new(self.version, [topic, groups].map(Arc::new), [Arc::from(TENANT)]);
        let node = NodeId::try_from("b1".to_owned()).unwrap();
        let broker = Broker {
            client_addr: None,
            kafka_addr: Some("[::1]:9092".into()),
            peer_addr: None,
            cores: 2,
            process: 1,
            live: true,
            has_left: false,
        };
        (routes.cluster.node, routes.cluster.brokers) = (Some(node.clone()), [(node, broker)].into());
        self.routes = Arc::new(routes);
        self.reroute(|_| {});
    }

    fn change_cluster(&mut self, change: impl FnOnce(&mut Cluster)) {
        change(&mut Arc::get_mut(&mut self.routes).unwrap().cluster);
        self.reroute(|_| {});
    }

    /// Gives the cores a changed route for the topic. Earlier changes are undone.
    fn reroute(&mut self, change: impl Fn(&mut StreamRoute)) {
        let changed = self.routes.iter().map(|route| {
            let mut route = StreamRoute::clone(route);
            if route.resource == Resource::Stream {
                change(&mut route);
            }
            Arc::new(route)
        });
        self.version += 1;
        let mut routes = Routes::new(self.version, changed, [Arc::from(TENANT)]);
        routes.cluster = self.routes.cluster.clone();
        self.broker.set_routes(routes);
        self.run(100);
    }

    /// Runs for that many milliseconds.
    fn run(&mut self, ms: u64) {
        let step = (ms / 100).max(1);
        for _ in 0..ms / step {
            let TestBroker { cores, now, unix_ms, .. } = &mut self.broker;
            *unix_ms += step;
            cores[0].receive_kafka(*now, &mut Pipes::default());
            cores[1].receive_kafka(*now, &mut self.pipes);
            for (from, to) in [(0, 1), (1, 0)] {
                while let Some(mail) = cores[from].poll_mail(CoreId(to)) {
                    self.shard_requests += usize::from(matches!(
                        mail,
                        Mail::ToShard(ToShard {
                            what: ShardInput::Request { .. } | ShardInput::Cancel { .. },
                            ..
                        })
                    ));
                    cores[usize::from(to)].handle_mail(*now, CoreId(from as u16), mail);
                }
            }
            self.broker.run(Duration::from_millis(step));
            self.broker.cores[1].send_kafka(&mut self.pipes);
        }
    }

    fn connect(&mut self) -> usize {
        self.pipes
            .events
            .push((TcpKey(self.pipes.all.len() as u64), TcpEvent::Accepted(([10, 0, 0, 1], 1).into())));
        self.pipes.all.push(Pipe::default());
        self.pipes.all.len() - 1
    }

    fn log_in(&mut self, client: usize, token: &str) -> SaslAuthenticateResponse {
        self.call(client, 1, &SaslHandshakeRequest::default().with_mechanism("PLAIN".into()));
        let message = format!("\0{TENANT}/{NAMESPACE}\0{token}");
        self.call(client, 2, &SaslAuthenticateRequest::default().with_auth_bytes(message.into()))
    }

    fn client(&mut self, rights: &[&str]) -> usize {
        let client = self.connect();
        assert_eq!(
            self.log_in(client, &Credentials::get().token_for("app", EXPIRES_S, rights)).error_code,
            0
        );
        client
    }

    fn send_bytes(&mut self, client: usize, bytes: &[u8]) {
        self.pipes.all[client].sent.put(bytes);
        self.pipes.events.push((TcpKey(client as u64), TcpEvent::Readable));
    }

    fn send<R: Request>(&mut self, client: usize, version: i16, request: &R) {
        self.send_bytes(client, &frame(version, request));
    }

    fn hang_up(&mut self, client: usize) {
        self.pipes.all[client].hung_up = true;
        self.pipes
            .events
            .extend([TcpEvent::Readable, TcpEvent::Writable].map(|event| (TcpKey(client as u64), event)));
    }

    fn is_silent(&self, client: usize) -> bool {
        self.pipes.all[client].received.is_empty() && !self.pipes.all[client].closed
    }

    fn receive<R: Decodable + HeaderVersion>(&mut self, client: usize, version: i16) -> R {
        for _ in 0..5_000 {
            if self.is_silent(client) {
                self.run(1);
            }
        }
        let received = &mut self.pipes.all[client].received;
        assert!(!received.is_empty(), "no response of version {version}: {}", std::any::type_name::<R>());
        let len = received.get_u32() as usize;
        let mut frame = received.split_to(len).freeze();
        ResponseHeader::decode(&mut frame, R::header_version(version)).unwrap();
        R::decode(&mut frame, version).unwrap()
    }

    fn call<R: Request>(&mut self, client: usize, version: i16, request: &R) -> R::Response {
        self.send(client, version, request);
        self.receive(client, version)
    }

    /// Closes every connection, after which the cores must hold nothing.
    fn finish(mut self) {
        (0..self.pipes.all.len()).for_each(|client| self.hang_up(client));
        self.run(500);
        self.run(40_000);
        assert!(self.pipes.all.iter().all(|pipe| pipe.closed));
        assert!(
            self.broker.cores.iter().all(|core| core.held(true).iter().all(|(_, held)| *held == 0)),
            "{:?}",
            self.broker.cores[1].held(true)
        );
    }
}

fn frame<R: Request>(version: i16, request: &R) -> BytesMut {
    let mut frame = BytesMut::zeroed(4);
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
    header.with_client_id(Some("test".into())).encode(&mut frame, R::header_version(version)).unwrap();
    request.encode(&mut frame, version).unwrap();
    let len = frame.len() as u32 - 4;
    frame[..4].copy_from_slice(&len.to_be_bytes());
    frame
}

fn name<T: From<StrBytes>>(name: &str) -> T {
    StrBytes::from(name.to_owned()).into()
}

#[test]
fn only_a_logged_in_client_is_served_and_only_until_its_token_expires() {
    let mut rig = Rig::new();
    let (stranger, silent, large, forger, client) =
        (rig.connect(), rig.connect(), rig.connect(), rig.connect(), rig.connect());
    rig.send(stranger, 1, &MetadataRequest::default());
    rig.send_bytes(large, &(65_537_u32).to_be_bytes());
    assert_eq!(rig.log_in(forger, "nonsense").error_code, ResponseError::SaslAuthenticationFailed.code());
    let token = |subject, expires_s| Credentials::get().token_for(subject, expires_s, ALL);
    // This includes the leeway.
    assert!((63_000..64_000).contains(&rig.log_in(client, &token("app", 60)).session_lifetime_ms));
    rig.run(20_000);
    assert_eq!(rig.log_in(client, &token("app", 120)).error_code, 0);
    rig.run(80_000);
    assert_eq!(
        [stranger, silent, large, forger, client].map(|client| rig.pipes.all[client].closed),
        [true, true, true, true, false]
    );
    rig.run(30_000);
    assert!(rig.pipes.all[client].closed);
    let client = rig.client(ALL);
    assert_eq!(
        rig.log_in(client, &token("other", EXPIRES_S)).error_code,
        ResponseError::SaslAuthenticationFailed.code()
    );
    rig.finish();
}

#[test]
fn metadata_shows_only_permitted_topics_and_hides_which_others_exist() {
    let mut rig = Rig::new();
    let (all, none) = (rig.client(ALL), rig.client(&["stream.publish:stream:acme/sim/other"]));
    let listed = rig.call(all, 12, &MetadataRequest::default().with_topics(None));
    assert_eq!((listed.brokers[0].host.as_str(), listed.brokers[0].port), ("::1", 9092));
    let leaders: Vec<_> = listed
        .topics
        .iter()
        .flat_map(|topic| &topic.partitions)
        .map(|partition| partition.leader_id)
        .collect();
    assert_eq!(leaders, [listed.controller_id; 2]);
    assert!(rig.call(none, 12, &MetadataRequest::default().with_topics(None)).topics.is_empty());
    let topics = ["t", "missing", "t"]
        .map(|topic| metadata_request::MetadataRequestTopic::default().with_name(Some(name(topic))));
    let request = MetadataRequest::default().with_topics(Some(topics.into()));
    let mut errors = |client| {
        rig.call(client, 12, &request).topics.iter().map(|topic| topic.error_code).collect::<Vec<_>>()
    };
    assert_eq!(errors(all), [0, ResponseError::UnknownTopicOrPartition.code()]);
    assert_eq!(errors(none), [ResponseError::TopicAuthorizationFailed.code(); 2]);
}

#[test]
fn a_topic_id_names_one_incarnation_for_those_who_may_see_it() {
    let mut rig = Rig::new();
    let (all, none) = (rig.client(ALL), rig.client(&["stream.publish:stream:acme/sim/other"]));
    let id = rig.call(all, 12, &MetadataRequest::default().with_topics(None)).topics[0].topic_id;
    let topic = metadata_request::MetadataRequestTopic::default().with_topic_id(id);
    let (request, unknown) =
        (MetadataRequest::default().with_topics(Some(vec![topic])), ResponseError::UnknownTopicId.code());
    assert_eq!(rig.call(all, 12, &request).topics[0].name, Some(name("t")));
    assert_eq!(rig.call(none, 12, &request).topics[0].error_code, unknown);
    rig.incarnation = 3;
    rig.route(Vec::new());
    assert_eq!(rig.call(all, 12, &request).topics[0].error_code, unknown);
    let topic = delete_topics_request::DeleteTopicState::default().with_topic_id(id);
    assert_eq!(
        rig.call(all, 6, &DeleteTopicsRequest::default().with_topics(vec![topic])).responses[0].error_code,
        unknown
    );
}

#[test]
fn a_group_of_another_protocol_type_needs_a_permission_on_all_streams() {
    let mut rig = Rig::new();
    let (all, one) = (rig.client(ALL), rig.client(&["stream.subscribe:stream:acme/sim/t"]));
    let mut join = groups::join("", &["t"]).with_protocol_type("connect".into());
    join.protocols[0].metadata = "opaque".into();
    assert_eq!(rig.call(one, 3, &join).error_code, ResponseError::GroupAuthorizationFailed.code());
    assert_eq!(rig.call(all, 3, &join).members[0].metadata, "opaque");
    assert_eq!(
        rig.call(all, 3, &groups::join("", &["t"])).error_code,
        ResponseError::InconsistentGroupProtocol.code()
    );
    let described = rig.call(all, 5, &DescribeGroupsRequest::default().with_groups(vec![name("g")]));
    assert_eq!(described.groups[0].protocol_type.as_str(), "connect");
    let deletion = rig.call(all, 0, &OffsetDeleteRequest::default().with_group_id(name("g")));
    assert_eq!(deletion.error_code, ResponseError::NonEmptyGroup.code());
}

#[test]
fn a_broker_says_that_it_is_not_a_controller() {
    let (mut rig, client) = Rig::connected();
    let error =
        |kind| rig.call(client, 1, &DescribeClusterRequest::default().with_endpoint_type(kind)).error_code;
    let expected =
        [0, ResponseError::MismatchedEndpointType.code(), ResponseError::UnsupportedEndpointType.code()];
    assert_eq!([1, 2, 3].map(error), expected);
}

#[test]
fn an_ambiguous_change_of_configs_is_refused() {
    use incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
    let (mut rig, client) = Rig::connected();
    let set = |value: Option<&str>| {
        let config = AlterableConfig::default().with_name(name("retention.ms")).with_value(value.map(name));
        AlterConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(name("t"))
            .with_configs(vec![config])
    };
    for resources in [vec![set(None)], vec![set(Some("1")), set(Some("-1"))]] {
        let response =
            rig.call(client, 1, &IncrementalAlterConfigsRequest::default().with_resources(resources));
        assert_eq!(response.responses[0].error_code, ResponseError::InvalidRequest.code());
    }
}

/// One valid frame for each supported version of the APIs that a logged-in client can use without the control plane.
fn samples() -> Vec<BytesMut> {
    fn add<R: Request>(frames: &mut Vec<BytesMut>, request: impl Fn(i16) -> R) {
        let api = APIS.iter().find(|api| api.key as i16 == R::KEY).unwrap();
        frames.extend(
            api.versions
                .clone()
                .filter(|version| *version >= R::VERSIONS.min)
                .map(|version| frame(version, &request(version))),
        );
    }
    let (mut all, group) = (Vec::new(), || name::<GroupId>("g"));
    add(&mut all, |_| records::produce(0, records::batch(&[b"a", b"b"], None)));
    add(&mut all, |_| records::fetch(&[(0, 0), (1, 0), (2, 0)], 0));
    add(&mut all, |_| records::list_offsets(0, 5));
    add(&mut all, |v| {
        MetadataRequest::default()
            .with_topics((v == 0).then(Vec::new))
            .with_include_topic_authorized_operations(v >= 8)
    });
    add(&mut all, |_| groups::commit("", -1, 7));
    add(&mut all, |v| match v {
        ..8 => groups::committed(),
        _ => OffsetFetchRequest::default().with_groups(vec![
            offset_fetch_request::OffsetFetchRequestGroup::default().with_group_id(group()).with_topics(None),
            Default::default(),
        ]),
    });
    add(&mut all, |v| match v {
        4 => FindCoordinatorRequest::default().with_coordinator_keys(vec![name("g")]),
        _ => FindCoordinatorRequest::default().with_key(name("g")),
    });
    add(&mut all, |v| groups::join("", &["t"]).with_group_id(name(&format!("g{v}"))));
    add(&mut all, |_| HeartbeatRequest::default().with_group_id(group()));
    add(&mut all, |v| {
        LeaveGroupRequest::default()
            .with_group_id(group())
            .with_members(vec![Default::default(); usize::from(v >= 3)])
    });
    add(&mut all, |_| SyncGroupRequest::default().with_group_id(group()));
    add(&mut all, |v| {
        DescribeGroupsRequest::default()
            .with_groups(vec![group(), name("g0"), name("")])
            .with_include_authorized_operations(v >= 3)
    });
    add(&mut all, |_| ListGroupsRequest::default());
    add(&mut all, |_| ApiVersionsRequest::default());
    add(&mut all, |_| CreateTopicsRequest::default().with_topics(vec![Default::default()]));
    add(&mut all, |v| match v {
        ..6 => DeleteTopicsRequest::default().with_topic_names(vec![name("t")]),
        _ => DeleteTopicsRequest::default().with_topics(vec![Default::default()]),
    });
    add(&mut all, |_| DeleteRecordsRequest::default().with_topics(vec![Default::default()]));
    add(&mut all, |_| CreatePartitionsRequest::default().with_topics(vec![Default::default()]));
    add(&mut all, |_| DescribeLogDirsRequest::default().with_topics(None));
    add(&mut all, |_| DescribeAclsRequest::default());
    add(&mut all, |_| InitProducerIdRequest::default());
    let resource = describe_configs_request::DescribeConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(name("t"));
    add(&mut all, |_| DescribeConfigsRequest::default().with_resources(vec![resource.clone()]));
    add(&mut all, |_| IncrementalAlterConfigsRequest::default().with_resources(vec![Default::default()]));
    add(&mut all, |_| {
        OffsetDeleteRequest::default().with_group_id(group()).with_topics(vec![Default::default()])
    });
    add(&mut all, |_| DeleteGroupsRequest::default().with_groups_names(vec![group()]));
    add(&mut all, |_| AlterConfigsRequest::default().with_resources(vec![Default::default()]));
    add(&mut all, |_| ConsumerGroupHeartbeatRequest::default());
    add(&mut all, |_| DescribeClusterRequest::default());
    all
}

#[test]
fn every_version_of_every_api_gets_a_response() {
    let mut rig = Rig::new();
    let client = rig.client(&["stream.publish", "stream.subscribe"]);
    for sample in samples() {
        rig.send_bytes(client, &sample);
        (0..200).for_each(|_| rig.run(rig.is_silent(client).into()));
        assert!(!rig.pipes.all[client].received.split().is_empty(), "API and version {:?}", &sample[4..8]);
    }
    rig.finish();
}

#[test]
fn corrupted_requests_leave_nothing_behind_and_disturb_no_other_client() {
    let (mut rig, mut rng, samples) = (Rig::new(), SimRng::new(7), samples());
    let (bystander, mut client) = (rig.client(ALL), 0);
    for _ in 0..3_000 {
        if client == 0 || rig.pipes.all[client].closed || rng.below(20) == 0 {
            (client > 0).then(|| rig.hang_up(client));
            client = rig.client(&["stream.publish", "stream.subscribe"]);
        }
        let mut sample = samples[rng.below(samples.len() as u64) as usize].clone();
        let at = 12 + rng.below(sample.len() as u64 - 12) as usize;
        sample[at] = [0, 1, 0x7f, 0xff, sample[at] ^ 1][rng.below(5) as usize];
        rig.send_bytes(client, &sample);
        rig.run(1 + rng.below(3));
    }
    assert!(rig.pipes.all.len() > 300, "some requests were malformed");
    assert_eq!(records::stored(&mut rig, bystander, 1, records::batch(&[b"x"], None)).map(|_| ()), Ok(()));
    rig.finish();
}
