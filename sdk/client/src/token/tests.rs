use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::*;

fn jwt(exp_s: u64, tag: &str) -> Arc<str> {
    let claims = URL_SAFE_NO_PAD.encode(format!("{{\"exp\":{exp_s},\"jti\":\"{tag}\"}}"));
    Arc::from(format!("e30.{claims}.sig"))
}

fn provider(results: Vec<Result<Arc<str>, &'static str>>) -> (Tokens, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let source = TokenSource::Provider(Arc::new(move || {
        let call = counter.fetch_add(1, Ordering::SeqCst);
        let result = results.get(call).cloned().unwrap_or(Err("no more answers"));
        Box::pin(async move { result.map(|token| token.to_string()).map_err(Into::into) })
    }));
    (Tokens::new(source), calls)
}

#[test]
fn a_text_is_a_token_or_says_why_not() {
    assert_eq!(one_token(" a.b-c_d=.e\r\n"), Ok("a.b-c_d=.e"));
    for (text, why) in
        [("\n", "empty"), ("a\nb", "more than one line"), ("a b", "space"), ("a\u{e9}", "invalid characters")]
    {
        assert!(one_token(text).unwrap_err().contains(why), "{text:?}");
    }
}

#[test]
fn a_token_is_kept_for_two_thirds_of_its_lifetime() {
    let mut cell = TokenCell::default();
    assert_eq!(cell.plan(0), Plan::Fetch { fallback: None });
    let token = jwt(90, "a");
    cell.obtained(token.clone(), 0);
    assert_eq!(cell.plan(59_999), Plan::Use(token.clone()));
    assert_eq!(cell.plan(60_000), Plan::Fetch { fallback: Some(token.clone()) });
    assert_eq!(cell.renewal_in(10_000), Some(Duration::from_secs(50)));
    cell.failed(60_000);
    assert_eq!(cell.plan(64_999), Plan::Use(token.clone()));
    assert_eq!(cell.plan(65_000), Plan::Fetch { fallback: Some(token) });
    assert_eq!(cell.plan(90_000), Plan::Fetch { fallback: None });
}

#[test]
fn an_unchanged_token_is_not_fetched_in_a_loop() {
    let mut cell = TokenCell::default();
    let token = jwt(90, "a");
    cell.obtained(token.clone(), 60_000);
    cell.obtained(token.clone(), 89_999);
    assert_eq!(cell.plan(89_999), Plan::Use(token));
}

#[test]
fn a_token_without_a_readable_expiry_is_kept_until_refused() {
    for text in ["opaque", "a.b.c", "e30.e30.x", "e30.!!!.x", "e30.eyJleHAiOi0xfQ.x"] {
        let mut cell = TokenCell::default();
        cell.obtained(Arc::from(text), 5);
        assert_eq!(cell.plan(u64::MAX), Plan::Use(Arc::from(text)), "{text}");
        assert_eq!(cell.renewal_in(5), None);
    }
}

#[tokio::test]
async fn a_refused_token_is_replaced_once_and_a_fixed_one_never() {
    let (tokens, calls) = provider(vec![Ok("one".into()), Ok("two".into())]);
    assert_eq!(&*tokens.current().await.unwrap(), "one");
    assert_eq!(tokens.after_refusal("one").await.unwrap().as_deref(), Some("two"));
    // A second stream refused with the first token finds the newer one without another call.
    assert_eq!(tokens.after_refusal("one").await.unwrap().as_deref(), Some("two"));
    assert_eq!(calls.load(Ordering::SeqCst), 2);
    let fixed = Tokens::new(TokenSource::Fixed("f".into()));
    assert_eq!(fixed.after_refusal("f").await.unwrap(), None);
}

#[tokio::test]
async fn a_failed_refresh_uses_the_old_token_until_it_expires() {
    let now_s = unix_millis() / 1_000;
    // Already past two thirds when obtained, so the next use fetches again.
    let (tokens, calls) = provider(vec![Ok(jwt(now_s + 1_000, "a")), Err("down")]);
    let token = tokens.current().await.unwrap();
    tokens.cell().held.as_mut().unwrap().lifetime.as_mut().unwrap().refresh_at_ms = 0;
    assert_eq!(tokens.current().await.unwrap(), token);
    assert_eq!(calls.load(Ordering::SeqCst), 2);
    // No fetch happens during the pause after the failure.
    assert_eq!(tokens.current().await.unwrap(), token);
    assert_eq!(calls.load(Ordering::SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn a_hanging_renewal_blocks_no_caller_while_the_token_is_valid() {
    let tokens = Tokens::new(TokenSource::Provider(Arc::new(|| Box::pin(std::future::pending()))));
    let token = jwt(unix_millis() / 1_000 + 1_000, "a");
    tokens.cell().obtained(token.clone(), 0);
    tokio::select! {
        biased;
        _ = tokens.current() => panic!("the second caller waited for the renewal"),
        second = tokens.current() => assert_eq!(second.unwrap(), token),
    }
}

#[tokio::test(start_paused = true)]
async fn a_provider_that_never_answers_is_given_up() {
    let tokens = Tokens::new(TokenSource::Provider(Arc::new(|| Box::pin(std::future::pending()))));
    assert!(matches!(tokens.current().await, Err(Error::Token { .. })));
}

#[tokio::test]
async fn a_token_file_is_read_again_after_a_refusal() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    std::fs::write(&path, "first\n").unwrap();
    let tokens = Tokens::new(TokenSource::File(path.clone()));
    assert_eq!(&*tokens.current().await.unwrap(), "first");
    assert_eq!(tokens.after_refusal("first").await.unwrap(), None);
    std::fs::write(&path, "second").unwrap();
    assert_eq!(tokens.after_refusal("first").await.unwrap().as_deref(), Some("second"));
    assert_eq!(&*tokens.current().await.unwrap(), "second");
}

#[tokio::test]
async fn only_a_revocation_shortens_the_wait_for_a_token() {
    let other = expiry_refusal(&jwt(1, "")).unwrap();
    let revoked = Refusal { reason: Some(felix_wire::error_code::TOKEN_REVOKED.into()), ..other.clone() };
    let fixed = Tokens::new(TokenSource::Fixed("token".into()));
    let (renewable, _) = provider(vec![Err("the provider is down"), Err(REFUSED)]);
    assert_eq!([&fixed, &renewable].map(|tokens| tokens.patience(Some(&other))), [IDENTITY_PATIENCE; 2]);
    assert_eq!(
        [&fixed, &renewable].map(|tokens| tokens.patience(Some(&revoked))),
        [Duration::ZERO, REVOKED_PATIENCE]
    );
    for patience in [IDENTITY_PATIENCE, REVOKED_PATIENCE] {
        let error = renewable.replacement("token", revoked.clone()).await.unwrap_err();
        assert_eq!(renewable.patience(error.refusal()), patience, "{error}");
    }
}
