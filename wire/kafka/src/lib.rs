//! The Kafka protocol as a broker speaks it: requests in and responses out. Scope: values.
//! Owns: the table of supported APIs and versions.
//! Invariants: `kafka-protocol` sees a request only after `layout` has checked its counts; no input panics.
//! Not here: record batches (`felix_wire::kafka`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

mod large;
mod layout;
mod legacy;

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};
use kafka_protocol::protocol::{Decodable, Encodable, Message};
pub use kafka_protocol::{ResponseError, messages, protocol::StrBytes};
use messages::api_versions_response::ApiVersion;
use messages::*;
pub use uuid::Uuid;

pub use large::{FIELDS_BYTES_MAX, LargeProduce, Piece};
pub use layout::ELEMENTS_MAX;

/// A supported API.
#[derive(Clone, Debug)]
pub struct Api {
    pub key: ApiKey,
    pub name: &'static str,
    /// The versions that `decode` accepts.
    pub versions: RangeInclusive<i16>,
    layout: layout::Layout,
}

/// The header of a request.
#[derive(Clone, Debug)]
pub struct Header {
    pub api: ApiKey,
    pub version: i16,
    pub correlation_id: i32,
    pub client_id: Option<StrBytes>,
}

/// A decoded request.
#[derive(Debug)]
pub struct Decoded {
    pub header: Header,
    pub request: Request,
    /// Array elements and tagged fields in the request. Its memory use is proportional to this.
    pub elements: usize,
}

/// Why a frame is not a request that we can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("version {version} of Kafka API {api_key} is not supported")]
    Unsupported { api_key: i16, version: i16, correlation_id: i32 },
    #[error("malformed Kafka request: {0}")]
    Malformed(&'static str),
}

const INVALID_FIELD: RequestError =
    RequestError::Malformed("a required field is null, a string is not UTF-8, or a tag is not allowed");

macro_rules! apis {
    ($($name:ident($request:ident, $response:ident) $versions:expr, $layout:ident;)*) => {
        /// The supported APIs, ordered by key.
        pub const APIS: &[Api] = &[$(
            Api { key: ApiKey::$name, name: stringify!($name), versions: $versions, layout: layout::$layout },
        )*];

        /// The body of a request.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Request {
            $($name($request),)*
        }

        /// The body of a response.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Response {
            $($name($response),)*
        }

        $(impl From<$response> for Response {
            fn from(response: $response) -> Response {
                Response::$name(response)
            }
        })*

        fn decode_body(api: ApiKey, version: i16, body: &mut Bytes) -> Option<Request> {
            match api {
                $(ApiKey::$name => {
                    $request::decode(body, version.max($request::VERSIONS.min)).ok().map(Request::$name)
                })*
                _ => None,
            }
        }

        impl Response {
            /// Encodes the whole frame, including its length, as the response to `header`.
            ///
            /// # Errors
            /// If a field is set that this version cannot carry, or a value is too long for its length field.
            pub fn encode(&self, header: &Header) -> Result<Bytes, String> {
                if let Some(frame) = legacy::encode(self, header) {
                    return Ok(frame);
                }
                match self {
                    $(Response::$name(body) => encode_frame(ApiKey::$name, body, header),)*
                }
            }
        }
    };
}

apis! {
    Produce(ProduceRequest, ProduceResponse) 3..=9, PRODUCE;
    Fetch(FetchRequest, FetchResponse) 4..=12, FETCH;
    ListOffsets(ListOffsetsRequest, ListOffsetsResponse) 1..=7, LIST_OFFSETS;
    Metadata(MetadataRequest, MetadataResponse) 0..=12, METADATA;
    OffsetCommit(OffsetCommitRequest, OffsetCommitResponse) 1..=9, OFFSET_COMMIT;
    OffsetFetch(OffsetFetchRequest, OffsetFetchResponse) 1..=9, OFFSET_FETCH;
    FindCoordinator(FindCoordinatorRequest, FindCoordinatorResponse) 0..=4, FIND_COORDINATOR;
    JoinGroup(JoinGroupRequest, JoinGroupResponse) 0..=9, JOIN_GROUP;
    Heartbeat(HeartbeatRequest, HeartbeatResponse) 0..=4, HEARTBEAT;
    LeaveGroup(LeaveGroupRequest, LeaveGroupResponse) 0..=5, LEAVE_GROUP;
    SyncGroup(SyncGroupRequest, SyncGroupResponse) 0..=5, SYNC_GROUP;
    DescribeGroups(DescribeGroupsRequest, DescribeGroupsResponse) 0..=5, DESCRIBE_GROUPS;
    ListGroups(ListGroupsRequest, ListGroupsResponse) 0..=4, LIST_GROUPS;
    SaslHandshake(SaslHandshakeRequest, SaslHandshakeResponse) 0..=1, SASL_HANDSHAKE;
    ApiVersions(ApiVersionsRequest, ApiVersionsResponse) 0..=4, API_VERSIONS;
    CreateTopics(CreateTopicsRequest, CreateTopicsResponse) 0..=7, CREATE_TOPICS;
    DeleteTopics(DeleteTopicsRequest, DeleteTopicsResponse) 0..=6, DELETE_TOPICS;
    DeleteRecords(DeleteRecordsRequest, DeleteRecordsResponse) 0..=2, DELETE_RECORDS;
    InitProducerId(InitProducerIdRequest, InitProducerIdResponse) 0..=4, INIT_PRODUCER_ID;
    DescribeAcls(DescribeAclsRequest, DescribeAclsResponse) 0..=3, DESCRIBE_ACLS;
    DescribeConfigs(DescribeConfigsRequest, DescribeConfigsResponse) 0..=4, DESCRIBE_CONFIGS;
    AlterConfigs(AlterConfigsRequest, AlterConfigsResponse) 0..=2, REPLACE_CONFIGS;
    DescribeLogDirs(DescribeLogDirsRequest, DescribeLogDirsResponse) 0..=4, DESCRIBE_LOG_DIRS;
    SaslAuthenticate(SaslAuthenticateRequest, SaslAuthenticateResponse) 0..=2, SASL_AUTHENTICATE;
    CreatePartitions(CreatePartitionsRequest, CreatePartitionsResponse) 0..=3, CREATE_PARTITIONS;
    DeleteGroups(DeleteGroupsRequest, DeleteGroupsResponse) 0..=2, DELETE_GROUPS;
    IncrementalAlterConfigs(IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse) 0..=1, ALTER_CONFIGS;
    OffsetDelete(OffsetDeleteRequest, OffsetDeleteResponse) 0..=0, OFFSET_DELETE;
    DescribeCluster(DescribeClusterRequest, DescribeClusterResponse) 0..=1, DESCRIBE_CLUSTER;
    ConsumerGroupHeartbeat(ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse) 0..=1, CONSUMER_HEARTBEAT;
}

/// Decodes a frame without its 4-byte length. Strings and records share the frame's memory.
/// Like Kafka, it ignores bytes after the last field.
///
/// # Errors
/// `Unsupported` for a key or version outside [`APIS`], otherwise `Malformed`.
pub fn decode(mut frame: Bytes) -> Result<Decoded, RequestError> {
    let (api, header) = identify(&frame)?;
    let elements = layout::walk(&mut frame, api, header.version)?;
    let header_version = api.key.request_header_version(header.version);
    let client_id = RequestHeader::decode(&mut frame, header_version).map_err(|_| INVALID_FIELD)?.client_id;
    let request = decode_body(api.key, header.version, &mut frame).ok_or(INVALID_FIELD)?;
    Ok(Decoded { header: Header { client_id, ..header }, request, elements })
}

/// Reads the header up to the client id.
fn identify(frame: &[u8]) -> Result<(&'static Api, Header), RequestError> {
    let &[k0, k1, v0, v1, id @ ..] = frame.first_chunk::<8>().ok_or(layout::TRUNCATED)?;
    let (api_key, version) = (i16::from_be_bytes([k0, k1]), i16::from_be_bytes([v0, v1]));
    let correlation_id = i32::from_be_bytes(id);
    let api = APIS
        .iter()
        .find(|api| api.key as i16 == api_key && api.versions.contains(&version))
        .ok_or(RequestError::Unsupported { api_key, version, correlation_id })?;
    Ok((api, Header { api: api.key, version, correlation_id, client_id: None }))
}

/// The response to ApiVersions.
#[must_use]
pub fn api_versions(error: Option<ResponseError>) -> ApiVersionsResponse {
    let advertise = |api: &Api| {
        // Older librdkafka disables compression unless Produce is advertised from version 0 (KAFKA-18659).
        let min = if api.key == ApiKey::Produce { 0 } else { *api.versions.start() };
        ApiVersion::default()
            .with_api_key(api.key as i16)
            .with_min_version(min)
            .with_max_version(*api.versions.end())
    };
    ApiVersionsResponse::default()
        .with_error_code(error.map_or(0, |error| error.code()))
        .with_api_keys(APIS.iter().map(advertise).collect())
}

fn encode_frame<R: Encodable + Message>(api: ApiKey, body: &R, header: &Header) -> Result<Bytes, String> {
    let version = header.version.max(R::VERSIONS.min);
    let failed = |error: &dyn std::fmt::Display| format!("cannot encode {api:?} version {version}: {error}");
    // Header version 1 adds an empty list of tagged fields, which is one zero byte.
    let tags = usize::from(api.response_header_version(version) >= 1);
    let len = 4 + tags + body.compute_size(version).map_err(|error| failed(&error))?;
    let prefix = i32::try_from(len).map_err(|error| failed(&error))?;
    let mut frame = Vec::with_capacity(4 + len);
    frame.put_i32(prefix);
    frame.put_i32(header.correlation_id);
    frame.put_bytes(0, tags);
    body.encode(&mut frame, version).map_err(|error| failed(&error))?;
    Ok(frame.into())
}
