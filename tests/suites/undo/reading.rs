//! `kuorum keys list`, `get` and `diff`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kuorum_tests::clock::date_before;
use kuorum_tests::eventually;
use serde_json::json;

use super::{Pairs, compact, content, keys_in, pairs, replace_all, start};

#[tokio::test]
async fn the_past_is_listed_read_and_compared_until_it_is_compacted() {
    let (_member, client, shell) = start(&[]).await;
    let then = replace_all(&client, &pairs("/a", "/changed=old /gone=lost /same=1 0=outside")).await;
    replace_all(&client, &pairs("/a", "/changed=new /new=1 /same=1")).await;
    let past = format!("--prefix /a/ --revision {then}");

    let listed = shell.keys(&format!("list {past} -o json")).await.json();
    assert_eq!(
        (keys_in(&listed["keys"]), &listed["revision"]),
        (vec!["/a/changed", "/a/gone", "/a/same"], &json!(then))
    );
    let limited = shell.keys("list --all --limit 2 -o json").await.json();
    assert_eq!((keys_in(&limited["keys"]), &limited["more"]), (vec!["/a/changed", "/a/new"], &json!(true)));
    let read = shell.keys(&format!("get /a/gone --revision {then}")).await;
    assert!(read.out == "/a/gone\nlost\n" && read.err.contains(&format!("revision {then} ")), "{read:?}");
    assert!(shell.keys("get /a/gone").await.refusal().contains("there is no key /a/gone"));

    let compared = shell.keys(&format!("diff {past}")).await;
    assert_eq!((compared.code, &*compared.out), (0, "changed  /a/changed\ndeleted  /a/gone\ncreated  /a/new\n"));
    assert!(
        !shell.keys(&format!("diff {past} -o json")).await.out.contains("lost"),
        "values are shown only on request"
    );
    let compared = shell.keys(&format!("diff {past} --values -o json")).await.json();
    assert_eq!([&compared["keys"][0]["then"]["value"], &compared["keys"][0]["now"]["value"]], ["old", "new"]);
    assert_eq!(["deleted", "changed", "created", "unchanged"].map(|count| &compared[count]), [1, 1, 1, 1]);

    compact(&client).await;
    for command in ["list", "get", "diff", "restore --yes"] {
        let printed = shell.keys(&format!("{command} {past} -o json")).await;
        let refusal = printed.refusal();
        assert!(
            refusal.contains("is compacted") && refusal.contains(" --from ") && printed.out.is_empty(),
            "{printed:?}"
        );
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_time_picks_the_moment_between_two_writes_a_second_apart() {
    const HALF: Duration = Duration::from_millis(500);
    let (_member, client, shell) = start(&[]).await;
    let first = client.put("/t/k", "first").await.unwrap();
    // A busy member may note the time of a revision late.
    eventually!(shell.keys("list --all -o json").await.json()["time"].is_string(), "the revision gets no time");
    tokio::time::sleep(HALF).await;
    let between = date_before(Duration::ZERO);
    tokio::time::sleep(HALF).await;
    client.put("/t/k", "second").await.unwrap();

    let read = shell.keys(&format!("get /t/k --time {between} -o json")).await.json();
    assert_eq!((&read["revision"], &read["keys"][0]["value"]), (&json!(first), &json!("first")));
    let restored = shell.keys(&format!("restore /t/k --time {between} --overwrite --yes -o json")).await.json();
    assert_eq!(content(&client).await, pairs("/t/", "k=first"));
    let command = restored["command"].as_str().unwrap();
    assert!(command.contains(&format!("--revision {first} ")) && !command.contains("--time"), "{command}");
}

/// The shell checks each output for control characters.
#[tokio::test]
async fn binary_keys_and_values_return_byte_for_byte_and_are_printed_as_text() {
    let (_member, client, shell) = start(&[]).await;
    let every_byte: Bytes = (0..=u8::MAX).collect();
    let odd: [&[u8]; 7] =
        [b"\0", b"\x1b[2J\x07", b"\r\t\x7f", "\u{9b}31m\u{202e}".as_bytes(), b"hex:00", b"two\nlines", b"\xff\xff"];
    let mut past: Pairs = odd.into_iter().map(|bytes| (bytes.into(), bytes.into())).collect();
    past.extend([(every_byte.clone(), Bytes::new()), (Bytes::from_static(b"\xfe\0"), every_byte.clone())]);
    let then = replace_all(&client, &past).await;
    replace_all(&client, &Pairs::new()).await;

    for command in ["list", "get", "diff --values", "restore"] {
        let printed = shell.keys(&format!("{command} --all --revision {then}")).await;
        assert!(printed.code == 0 && printed.out.contains("hex:1b5b324a07"), "{printed:?}");
    }
    let read = shell.keys(&format!("get --all --revision {then} -o json")).await.json();
    let decoded = |item: &serde_json::Value| {
        let key = item["key"].as_str().unwrap();
        let byte = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).unwrap(), 16).unwrap();
        let key =
            key.strip_prefix("hex:").map_or(key.into(), |hex| hex.as_bytes().chunks(2).map(byte).collect::<Vec<u8>>());
        let value = STANDARD.decode(item["value_base64"].as_str().unwrap()).unwrap();
        assert_eq!(item["value"].as_str(), str::from_utf8(&value).ok());
        (key.into(), value.into())
    };
    assert_eq!(read["keys"].as_array().unwrap().iter().map(decoded).collect::<Pairs>(), past);
    assert_eq!(shell.keys(&format!("get hex:fe00 --revision {then} --raw >value")).await.code, 0);
    assert_eq!(std::fs::read(shell.path("value")).unwrap(), every_byte);

    shell.keys(&format!("restore --all --revision {then} --yes -o json")).await.json();
    assert_eq!(content(&client).await, past);
}
