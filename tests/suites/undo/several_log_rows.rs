//! A mistake of several rows is undone row by row, the newest first. Real later writes stay.

use serde_json::Value;

use super::log_rows::Scene;
use super::{Shell, compact, content, delete, keys_in, pairs, put, replace_all, report, start};

/// Runs a command, and then the one that its plan ends with. Returns the outcome.
async fn follow(shell: &Shell, command: &str) -> Value {
    let plan = shell.run(command).await;
    let next = plan.out.lines().last().unwrap_or_default();
    assert!(next.ends_with("--yes"), "{plan:?}");
    report(&shell.run(&format!("{next} -o json")).await)
}

/// The command that the log has for the row of one revision.
async fn command_of(scene: &Scene, revision: i64) -> String {
    let rows = scene.rows("--prefix /a/").await;
    let row = rows.iter().find(|row| row["first_revision"] == revision && row["last_revision"] == revision);
    row.unwrap_or_else(|| panic!("{rows:#?}"))["command"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_delete_and_a_stale_import_are_undone_whether_or_not_new_keys_are_kept() {
    for (flag, is_compacted, extra) in [("", false, "9=stale"), ("", true, "9=stale"), ("--delete-new", false, "")] {
        let scene = Scene::start().await;
        let Scene { client, shell, .. } = &scene;
        replace_all(client, &pairs("/a/", "1=good 2=good 3=good 4=good 5=good")).await;
        let deleted = client.commit([delete("/a/", "/a0")]).await;
        let imported = client.commit([1, 2, 3, 9].map(|name| put(format!("/a/{name}"), "stale"))).await;
        client.commit([put("/a/3", "real")]).await;
        client.commit([put("/a/4", "real")]).await;
        if is_compacted {
            compact(client).await;
            scene.back_up("").await;
        }
        let undo_delete = command_of(&scene, deleted).await;
        let undo_import = format!("{} {flag}", command_of(&scene, imported).await);

        // A plan alone does not make the import a mistake.
        shell.run(&undo_import).await;
        assert_eq!(shell.run(&format!("{undo_delete} -o json")).await.json()["plan"]["conflicts"], 4);

        follow(shell, &undo_import).await;
        let between = content(client).await;
        let done = follow(shell, &undo_delete).await;
        assert_eq!(keys_in(&done["conflicts"]), ["/a/3", "/a/4"]);
        assert_eq!(content(client).await, pairs("/a/", &format!("1=good 2=good 3=real 4=real 5=good {extra}")));

        shell.run(done["reverse"].as_str().unwrap()).await.json();
        assert_eq!(content(client).await, between);
    }
}

#[tokio::test]
async fn two_bad_pushes_are_undone_one_after_the_other() {
    for is_compacted in [false, true] {
        let scene = Scene::start().await;
        let Scene { client, shell, .. } = &scene;
        let push = |value| client.commit([1, 2, 3].map(|name| put(format!("/a/{name}"), value)));
        push("good").await;
        let first = push("bad").await;
        let second = push("worse").await;
        client.commit([put("/a/2", "real"), delete("/a/3", "")]).await;
        if is_compacted {
            compact(client).await;
            scene.back_up("").await;
        }

        for through in [second, first] {
            let span = format!("--revision {} --through {through}", through - 1);
            let mut command = shell.line(&format!("restore --prefix /a/ --puts {span} --keep-new"));
            if is_compacted {
                command = shell.run(&command).await.refusal().trim_end().rsplit_once(": ").unwrap().1.to_owned();
            }
            assert_eq!(keys_in(&follow(shell, &command).await["conflicts"]), ["/a/2", "/a/3"]);
        }
        assert_eq!(content(client).await, pairs("/a/", "1=good 2=real"));
    }
}

#[tokio::test]
async fn a_kept_key_is_a_conflict_again_after_a_write_or_a_reverse() {
    let (_member, client, shell) = start(&[]).await;
    let before = replace_all(&client, &pairs("/a/", "1=good 2=good")).await;
    let deleted = client.commit([delete("/a/", "/a0")]).await;
    let imported = client.commit([put("/a/1", "stale"), put("/a/2", "stale")]).await;
    let undo = |after, through| shell.line(&format!("restore --all --revision {after} --through {through} --keep-new"));
    let conflicts = async || {
        let plan = shell.run(&format!("{} -o json", undo(before, deleted))).await.json();
        plan["plan"]["conflicts"].clone()
    };

    let done = follow(&shell, &undo(deleted, imported)).await;
    client.commit([put("/a/2", "real")]).await;
    assert_eq!(conflicts().await, 1);
    shell.run(done["reverse"].as_str().unwrap()).await.json();
    assert_eq!(conflicts().await, 2);

    // One plan for both rows needs no record.
    follow(&shell, &undo(before, imported)).await;
    assert_eq!(content(&client).await, pairs("/a/", "1=good 2=real"));
}
