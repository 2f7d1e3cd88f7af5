//! Bad flags, and users with few permissions.

use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb::AuthDisableRequest;
use kuorum_tests::login::{self, Call};

use super::{Pairs, content, keys_in, pairs, replace_all, report, revision, start};

#[tokio::test]
#[ignore = "slow"]
async fn bad_flags_get_one_line_and_write_nothing() {
    let (_member, client, shell) = start(&[]).await;
    assert_eq!(replace_all(&client, &pairs("/", "k=old")).await, 2);
    let now = replace_all(&client, &Pairs::new()).await;
    let mistakes = [
        ("list --prefix ''", "--all"),
        ("get ''", "--all"),
        ("diff --prefix hex: --revision 2", "--all"),
        ("restore --prefix \"$UNSET\" --revision 2 --yes", "--all"),
        ("restore --revision 2 --yes", "--prefix"),
        ("restore /k --all --revision 2 --yes", "exactly one"),
        ("restore --all --yes", "--time or --revision"),
        ("restore --all --revision 2 --time '1s ago' --yes", "leave one out"),
        ("restore --all --revision 0 --yes", "at least 1"),
        ("restore --all --revision 99 --delete-new --yes", "in the future"),
        ("restore --all --revision 2 --planned-at 99 --yes", "in the future"),
        ("restore --all --time 2999-01-01T00:00:00Z --yes", "in the future"),
        ("restore --all --time soon --yes", "--time"),
        ("restore --prefix hex:0 --revision 2 --yes", "--prefix"),
        ("restore --prefix /typo --revision 2 --yes", "no key has the prefix /typo"),
        ("restore --all --to-prefix '' --revision 2 --yes", "--to-prefix is empty"),
        ("restore /k --to-prefix /b --revision 2 --yes", "--to-prefix needs"),
        ("restore --all --revision 2 --reverse --yes", "--planned-at"),
        ("restore --all --revision 2 --other-cluster --yes", "--from"),
        ("restore --all --revision 2 --work-dir out/below --yes", "out/below"),
        ("restore --all --revision 2 --overwite --yes", "--overwite"),
        ("restore --all --through 3 --time '1s ago' --yes", "--through needs --revision"),
        ("restore --all --revision 2 --through 2 --yes", "later than --revision"),
        ("restore --all --revision 2 --through 99 --yes", "--through 99"),
        ("restore --all --revision 2 --deletes --yes", "need --through"),
        ("restore --all --revision 2 --through 3 --to-prefix /b/ --yes", "no --to-prefix"),
        ("restore --all --revision 2 --keep-new --yes", "need --through"),
        ("restore --all --revision 2 --through 3 --puts --yes", "none of these keys is among the puts of revision 3"),
        ("restore --crd widgets --revision 2 --yes", "full name"),
        ("restore --crd a.b --namespace c --revision 2 --yes", "leave one out"),
        ("log --all --work-dir work", "--from"),
        ("get --all --raw", "one KEY"),
        ("list --all --output yaml", "yaml"),
    ];
    for (words, expected) in mistakes {
        let printed = shell.keys(words).await;
        let is_one_line = printed.out.is_empty() && printed.err.lines().count() == 1;
        assert!(matches!(printed.code, 1 | 2) && is_one_line && printed.err.contains(expected), "{words}: {printed:?}");
    }
    assert_eq!(revision(&client).await, now);
}

#[tokio::test]
async fn a_user_learns_and_restores_nothing_beyond_her_permissions() {
    let (_member, client, mut shell) = start(&["--bcrypt-cost=4"]).await;
    let past = pairs("/", "app/own/k=1 app/read/k=2 drop/secret-key=secret-value other/secret-key=secret-value");
    let then = replace_all(&client, &past).await;
    let live = pairs("/", "app/read/new=3 other/secret-new=secret-value");
    replace_all(&client, &live).await;
    let calls = [
        login::add_user("root", "root"),
        login::grant_role("root", "root"),
        login::add_user("ann", "password"),
        login::add_role("app"),
        login::grant_role("ann", "app"),
        login::grant_permission("app", Type::Read, "/app/", "/app0"),
        login::grant_permission("app", Type::Write, "/app/own/", "/app/own0"),
        login::grant_permission("app", Type::Write, "/drop/", "/drop0"),
        login::enable(),
    ];
    login::make_all(&client.channel, &calls, None).await;

    assert!(shell.keys("list --prefix /app/").await.refusal().contains("KUORUM_USER"));
    shell.user = Some("ann:password");
    let denied = [
        "list --all",
        "list --prefix /drop/",
        "get --prefix /",
        "get /other/none",
        "diff --prefix /other/ --values",
        "restore --all --yes",
        "restore --prefix /drop/ --yes",
        "restore --prefix /other/ --to-prefix /app/own/ --yes",
        "restore --prefix /app/ --to-prefix /other/ --delete-new",
    ];
    for words in denied {
        let printed = shell.keys(&format!("{words} --revision {then}")).await;
        let refusal = printed.refusal();
        assert!(refusal.contains("permission") && !refusal.contains("secret") && printed.out.is_empty(), "{printed:?}");
    }
    let listed = shell.keys(&format!("list --prefix /app/ --revision {then} -o json")).await.json();
    assert_eq!(keys_in(&listed["keys"]), ["/app/own/k", "/app/read/k"]);

    let line = shell.line(&format!("restore --prefix /app/ --revision {then} --delete-new --yes -o json"));
    let partly = shell.wait(shell.start(&line)).await;
    // The restore is half done, so its copy stays.
    shell.assert_private_scratch();
    assert_eq!((partly.code, keys_in(&report(&partly)["refused"])), (1, vec!["/app/read/k"]), "{partly:?}");
    assert!(!format!("{partly:?}").contains("password"), "{partly:?}");
    login::as_root(&client.channel, &Call::new("/etcdserverpb.Auth/AuthDisable", &AuthDisableRequest {})).await;
    assert_eq!(content(&client).await, live.into_iter().chain(pairs("/", "app/own/k=1")).collect());
}
