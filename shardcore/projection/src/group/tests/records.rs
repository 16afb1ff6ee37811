//! The encoding of group records.

use felix_wire::client::group::jobs::Failure;

use super::*;

#[test]
fn records_are_read_as_they_were_written_and_other_bytes_are_refused() {
    let claims = record::SavedClaims {
        base: 9,
        count: 2,
        attempts: 1,
        left_ms: u64::MAX,
        token: Some(ClaimToken(0)),
        lease: None,
        single: true,
        member: (*b"m").into(),
    };
    let changes = [
        Change::Forget,
        Change::Position { at: u64::MAX },
        Change::Done { base: 1, count: 2 },
        Change::Attempts { at: 3, attempts: u32::MAX },
        Change::Dead { base: 0, count: u64::MAX },
        Change::Discard { base: 5, count: 1 },
        Change::Redrive { at: 6 },
        Change::Start { at: 7 },
        Change::Failed {
            at: 8,
            failure: Failure { reason: "zu spät".into(), failed_at_ms: 9, attempts: 5 }.into(),
        },
        Change::Claims(claims.into()),
        Change::ForgetClaims,
    ];
    let bytes = encoded(|out| record::encode("gruppe ö", &changes, out));
    assert_eq!(record::decode(&bytes), Ok(("gruppe ö", changes.to_vec())));
    for cut in 0..bytes.len() {
        assert_ne!(record::decode(&bytes[..cut]), Ok(("gruppe ö", changes.to_vec())), "{cut}");
    }
    assert_eq!(record::decode(&[2, 1]), Err(RecordFault::Version(2)));
    assert_eq!(record::decode(&[1, 3, 0]), Err(RecordFault::Kind(3)));
    assert_eq!(record::decode(&[1, 1, 1, 0xff]), Err(RecordFault::Malformed("the name of a group")));
    let empty_range = [&[1_u8, 1, 0, 3][..], &[0; 16]].concat();
    assert_eq!(record::decode(&empty_range), Err(RecordFault::Malformed("a range of offsets")));
}

#[test]
fn random_records_have_one_encoding_and_replay_into_usable_groups() {
    let mut rng = SimRng::new(7);
    for _ in 0..100_000 {
        let count = rng.below(4) as usize;
        let mut bytes = vec![0; 4 + 17 * count];
        rng.fill(&mut bytes);
        bytes[..4].copy_from_slice(&[1, 1, 1, b'g']);
        for change in bytes[4..].chunks_mut(17) {
            change[0] %= 16;
            change[2..9].iter_mut().filter(|_| rng.below(3) > 0).for_each(|byte| *byte = 0);
            change[10..].iter_mut().filter(|_| rng.below(3) > 0).for_each(|byte| *byte = 0);
        }
        if let Ok((name, changes)) = record::decode(&bytes) {
            assert_eq!(encoded(|out| record::encode(name, &changes, out)), bytes, "one encoding");
        }
        let packed = [&[1, 2], &bytes[2..bytes.len().min(4 + rng.below(16) as usize)]].concat();
        if let Ok((name, changes)) = record::decode(&packed) {
            assert_eq!(encoded(|out| record::encode_packed(name, &changes, out)), packed, "one encoding");
        }
        // Any log that replays yields usable groups.
        let mut log = TestLog::default();
        log.append(&[bytes], 0);
        let mut core = GroupsCore::new(GroupSettings::default(), Offset(0), Offset(100));
        match core.replay(&log.batches[0]) {
            Ok(()) => {
                core.replayed();
                let poll = Shard::new(0, GroupSettings::default()).new_poll(10);
                core.poll("g", poll, Tick::ZERO, &mut Vec::new()).unwrap();
                core.shard_starts(Offset(50), Tick::ZERO, &mut Vec::new());
            }
            Err(bad) => assert_eq!(bad.offset, Offset(0)),
        }
    }
}
