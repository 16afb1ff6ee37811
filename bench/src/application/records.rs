//! The keys and payloads of an application's load. Scope: one run.
//! Invariants: a record's number determines its key and payload, so readers can check them without a stamp.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;

/// About this many bytes of payloads are sent over and over. They travel to the load hosts in one message.
const SAMPLE_BYTES: usize = 2 << 20;
const WORDS: [&str; 16] = [
    "order",
    "parcel",
    "invoice",
    "payment",
    "shipped",
    "pending",
    "refund",
    "warehouse",
    "customer",
    "address",
    "express",
    "standard",
    "quantity",
    "discount",
    "delivered",
    "cancelled",
];

pub(crate) struct Records {
    keys: Vec<Bytes>,
    /// A random sequence of keys, which repeats.
    key_uses: Vec<KeyUse>,
    /// The first record of each key.
    first_numbers: Vec<u64>,
    payloads: Vec<Bytes>,
}

struct KeyUse {
    key: u32,
    /// How many records later the key comes again.
    distance: u32,
}

impl Records {
    /// Without `lines`, it generates JSON of 0.5 to 1.5 times `mean_bytes`.
    pub(crate) fn new(lines: Vec<String>, mean_bytes: u32, keys: u32) -> Records {
        let lines = if lines.is_empty() { generate(mean_bytes as usize) } else { lines };
        let (mut below, period) = (random(), (4 * keys as usize).max(1 << 16));
        let mut key_uses =
            Vec::from_iter((0..period).map(|_| KeyUse { key: below(keys as usize) as u32, distance: 0 }));
        let mut first_numbers = vec![2 * period as u64; keys as usize];
        for number in (0..2 * period).rev() {
            let key_use = &mut key_uses[number % period];
            key_use.distance = (std::mem::replace(&mut first_numbers[key_use.key as usize], number as u64)
                - number as u64) as u32;
        }
        let keys = (0..keys).map(|key| key.to_string().into()).collect();
        Records { keys, key_uses, first_numbers, payloads: lines.into_iter().map(Bytes::from).collect() }
    }

    pub(crate) fn key_index(&self, number: u64) -> usize {
        self.key_use(number).key as usize
    }

    fn key_use(&self, number: u64) -> &KeyUse {
        &self.key_uses[(number % self.key_uses.len() as u64) as usize]
    }

    pub(crate) fn key(&self, number: u64) -> &Bytes {
        &self.keys[self.key_index(number)]
    }

    pub(crate) fn payload(&self, number: u64) -> &Bytes {
        &self.payloads[(number % self.payloads.len() as u64) as usize]
    }

    /// Returns a function that gives each received record its number, or `None` if it is not the next of its key.
    pub(crate) fn checker(&self) -> impl FnMut(&[u8], &[u8]) -> Option<u64> {
        let mut next_numbers = self.first_numbers.clone();
        move |key, payload| {
            let next = next_numbers.get_mut(str::from_utf8(key).ok()?.parse::<usize>().ok()?)?;
            let number = std::mem::replace(next, *next + u64::from(self.key_use(*next).distance));
            (self.payload(number) == payload).then_some(number)
        }
    }
}

/// Returns a function that draws repeatable random numbers below its argument.
fn random() -> impl FnMut(usize) -> usize {
    let mut state = 1_u64;
    move |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % limit
    }
}

fn generate(mean_bytes: usize) -> Vec<String> {
    let mut below = random();
    let record = |id| {
        let bytes = mean_bytes / 2 + below(mean_bytes + 1);
        let mut json = format!(r#"{{"id":{id},"text":""#);
        let end = bytes.saturating_sub(2).max(json.len());
        while json.len() < end {
            json += &format!("{} {} ", WORDS[below(WORDS.len())], below(1_000));
        }
        json.truncate(end);
        json + r#""}"#
    };
    // An odd count keeps a key from always getting the same payload.
    (0..(SAMPLE_BYTES / mean_bytes.max(64)) | 3).map(record).collect()
}

/// The first non-blank lines of a file.
///
/// # Errors
/// The file is unreadable, is not UTF-8 text, or has no such line.
pub(crate) fn read_payloads(path: &Path) -> Result<Vec<String>, String> {
    let failed = |why: &dyn std::fmt::Display| format!("--payloads {}: {why}", path.display());
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| felix_wire::text::decoded(file).take(SAMPLE_BYTES as u64).read_to_end(&mut bytes))
        .map_err(|error| failed(&error))?;
    if bytes.len() == SAMPLE_BYTES {
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').unwrap_or(0));
    }
    let text = str::from_utf8(&bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| failed(&"expected UTF-8 text, with one record per line"))?;
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let lines = Vec::from_iter(lines.map(str::to_owned));
    if lines.is_empty() { Err(failed(&"found no complete record in the first 2 MiB")) } else { Ok(lines) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_records_are_json_and_a_reader_notices_a_missing_one() {
        let records = Records::new(Vec::new(), 800, 10);
        assert!(
            records.payloads.iter().all(|json| serde_json::from_slice::<serde_json::Value>(json).is_ok())
        );
        assert!((780..820).contains(&(records.payloads.concat().len() / records.payloads.len())));
        let is_in_order = |missing| {
            let mut check = records.checker();
            (0..70_000)
                .filter(|number| Some(*number) != missing)
                .all(|number| check(records.key(number), records.payload(number)) == Some(number))
        };
        assert!(is_in_order(None) && !is_in_order(Some(66_000)));
    }

    #[test]
    fn a_payload_file_has_one_text_record_per_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| std::fs::write(&file, bytes).map(|()| read_payloads(file.path())).unwrap();
        assert_eq!(read(b"\xef\xbb\xbfa\r\n\r\nb").unwrap(), ["a", "b"]);
        assert!(read("é\n".repeat(SAMPLE_BYTES).as_bytes()).unwrap().iter().all(|line| line == "é"));
        assert!(
            [&b""[..], b"caf\xe9", b"a\0", &vec![b'x'; SAMPLE_BYTES + 1]]
                .iter()
                .all(|bytes| read(bytes).is_err())
        );
    }
}
