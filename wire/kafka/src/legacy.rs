//! Encodes the responses of versions that Kafka 3.9 serves and `kafka-protocol` has dropped. Scope: functions.
//! Not here: their requests, which `layout` rewrites into the library's oldest version.

use bytes::{BufMut, Bytes};

use super::{Header, Response};

/// The config source of a default.
const FROM_DEFAULT: i8 = 5;

/// The whole frame, unless the library has a version with the same layout.
pub(super) fn encode(response: &Response, header: &Header) -> Option<Bytes> {
    let mut out = Vec::new();
    match (response, header.version) {
        (Response::CreateTopics(all), version @ 0..=1) => array(&mut out, &all.topics, |out, topic| {
            string(out, Some(&topic.name));
            out.put_i16(topic.error_code);
            if version == 1 {
                string(out, topic.error_message.as_deref());
            }
        }),
        (Response::DeleteTopics(all), 0) => array(&mut out, &all.responses, |out, topic| {
            string(out, topic.name.as_ref().map(|name| name.as_str()));
            out.put_i16(topic.error_code);
        }),
        (Response::DescribeConfigs(all), 0) => {
            out.put_i32(all.throttle_time_ms);
            array(&mut out, &all.results, |out, result| {
                out.put_i16(result.error_code);
                string(out, result.error_message.as_deref());
                out.put_i8(result.resource_type);
                string(out, Some(&result.resource_name));
                array(out, &result.configs, |out, config| {
                    string(out, Some(&config.name));
                    string(out, config.value.as_deref());
                    out.extend(
                        [config.read_only, config.config_source == FROM_DEFAULT, config.is_sensitive]
                            .map(u8::from),
                    );
                });
            });
        }
        _ => return None,
    }
    Some(
        [&(4 + out.len() as i32).to_be_bytes()[..], &header.correlation_id.to_be_bytes(), &out]
            .concat()
            .into(),
    )
}

fn array<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u32(items.len() as u32);
    items.iter().for_each(|item| put(out, item));
}

fn string(out: &mut Vec<u8>, text: Option<&str>) {
    let text = text.filter(|text| i16::try_from(text.len()).is_ok());
    out.put_i16(text.map_or(-1, |text| text.len() as i16));
    out.put_slice(text.unwrap_or_default().as_bytes());
}
