use super::*;

#[test]
fn credit_for_held_streams_is_bounded_and_leaves_half_of_the_budget_to_new_connections() {
    const MIB: usize = 1 << 20;
    let limits = CoreLimits { windows_bytes_max: 400 * MIB, ..CoreLimits::default() };
    let (base, stream) = (limits.conn_window as usize, limits.stream_window as usize);
    assert_eq!(window_with_held(0, 0, &limits), base);
    assert_eq!(window_with_held(3, 0, &limits), base + 3 * stream);
    assert_eq!(window_with_held(1_000, 0, &limits), base + HELD_CREDIT_STREAMS_MAX * stream);
    assert_eq!(window_with_held(12, 180 * MIB, &limits), 20 * MIB);
    assert_eq!(window_with_held(12, 390 * MIB, &limits), base, "what it was granted stays");
}
