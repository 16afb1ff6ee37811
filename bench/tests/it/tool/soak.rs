//! The `soak` command line, without running a soak: its cycles are meaningless alongside other tests, and CI has a
//! separate stage for them.

use super::{assert_fails, bench};

#[test]
fn a_soak_that_cannot_begin_says_why() {
    let too_few = bench("soak --cycles 4");
    assert_eq!(too_few.status.code(), Some(2), "there are no two cycles after the third");
    assert_fails(&bench("soak --dir /nowhere/at/all"), "/nowhere/at/all");
}
