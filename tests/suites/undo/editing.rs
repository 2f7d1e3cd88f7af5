//! `kuorum keys put` and `delete`.

use std::{fs, slice};

use kuorum_tests::eventually;
use serde_json::json;

use super::gate::{Call, Gate, Hold, Stage};
use super::{Pairs, content, pairs, replace_all, revision, start};

#[tokio::test]
async fn a_value_is_written_byte_for_byte() {
    let (_member, client, shell) = start(&[]).await;
    let bytes = b"\0\xff\r\nlast\n";
    fs::write(shell.path("value"), bytes).unwrap();
    assert_eq!(shell.keys("put /text hex:00").await.out, "OK\n");
    assert_eq!(shell.keys("put hex:00ff -o json <value").await.json(), json!({ "key": "hex:00ff", "revision": 3 }));
    assert_eq!(shell.keys("put /empty ''").await.code, 0);
    assert_eq!(shell.keys(r#"put /binary "$(printf 'a\377')""#).await.code, 0);
    for words in ["put /text $UNSET", "put '' v", "put /text two words"] {
        assert_eq!(shell.keys(words).await.code, 2, "{words}");
    }

    let expected: [(&[u8], &[u8]); 4] =
        [(b"\0\xff", bytes), (b"/binary", b"a\xff"), (b"/empty", b""), (b"/text", b"hex:00")];
    assert_eq!(content(&client).await, Pairs::from(expected.map(|(key, value)| (key.into(), value.into()))));
}

#[tokio::test]
async fn a_delete_takes_the_whole_store_only_on_purpose() {
    let (_member, client, shell) = start(&[]).await;
    let before = replace_all(&client, &pairs("", "/a=1 /a/1=1 /a/2=1 /a0=1 /b/1=1 /c=1 d=1")).await;
    for words in [
        r#""$UNSET" --prefix"#,
        "$UNSET --prefix",
        r#"--prefix "$UNSET""#,
        r#"--prefix "$UNSET/""#,
        "",
        "--all",
        "--prefix hex: --yes",
    ] {
        let refused = shell.keys(&format!("delete {words}")).await;
        assert_eq!((refused.code, refused.err.lines().count()), (2, 1), "{words}: {refused:?}");
    }
    assert_eq!(revision(&client).await, before);

    for (words, count) in
        [("delete /none", "0\n"), ("del /a", "1\n"), ("del --prefix /a/", "2\n"), ("del /b --prefix", "1\n")]
    {
        assert_eq!(shell.keys(words).await.out, count, "{words}");
    }
    assert_eq!(content(&client).await, pairs("", "/a0=1 /c=1 d=1"));
    assert_eq!(shell.keys("delete --all --yes -o json").await.json(), json!({ "deleted": 3, "revision": before + 4 }));
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_is_not_sent_again() {
    let (mut member, client, mut shell) = start(&[]).await;
    let (mut other, other_client, _) = start(&[]).await;
    let gate = Gate::before(slice::from_ref(&member)).await;
    let other_gate = Gate::before(slice::from_ref(&other)).await;
    // Either endpoint may win the race for the connection.
    for gate in [&gate, &other_gate] {
        gate.close_at(Hold { call: Call::Write, after: 0, stage: Stage::Response });
    }
    shell.endpoints = format!("{},{}", gate.endpoints[0], other_gate.endpoints[0]);

    let command = shell.start(&shell.line("put k v"));
    eventually!(gate.is_closed() || other_gate.is_closed(), "the put never arrives: {:?}", shell.output());
    let (written, spared) = if gate.is_closed() { (&mut member, other_client) } else { (&mut other, client) };
    written.kill();

    let printed = shell.wait(command).await;
    assert!(printed.refusal().contains("the write may have been applied, and was not sent again"), "{printed:?}");
    assert_eq!(content(&spared).await, Pairs::new());
}
