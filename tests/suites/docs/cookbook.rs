//! The recipes of the cookbook, as the page has them. Each does what its sentence says, and no slip in one goes unreported.

mod agreement;
mod mutations;
mod swift;
mod year;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{ask, backup};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::{Value, json};
use tonic::Code;

use crate::plugin::workbench::{Workbench, answers};
use crate::plugin::{load_script, put};

fn recipes() -> impl Iterator<Item = &'static str> {
    include_str!("../../../plugin-sdk/README.md").split("```js\n").skip(1).map(|rest| rest.split_once("```").unwrap().0)
}

fn name_of(recipe: &str) -> &str {
    recipe.split('"').nth(1).unwrap()
}

pub(crate) fn recipe(name: &str) -> &'static str {
    recipes().find(|recipe| name_of(recipe) == name).unwrap()
}

/// The inputs of a recipe for `plugin test`, with the expected answers.
fn questions(recipe: &str) -> Value {
    serde_json::from_str::<Value>(include_str!("cookbook/questions.json")).unwrap()[name_of(recipe)].take()
}

#[test]
#[ignore = "slow"]
fn each_recipe_answers_as_it_says_and_no_slip_in_it_is_silent() {
    let bench = Workbench::new();
    for recipe in recipes() {
        assert!(recipe.lines().count() <= 15, "{recipe}");
        let printed = bench.test(&bench.save("recipe.js", recipe), &json!({}), &questions(recipe));
        assert!(printed.json()["warnings"] == json!([]) && printed.err.is_empty(), "{recipe}{printed:?}");
        if recipe.contains("kind = \"admission\"") {
            bench.run(&["test", &bench.path("recipe.js")]).json();
        }
        mutations::check(&bench, recipe, &answers(&printed));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_recipes_load_without_a_warning_and_guard_a_cluster() {
    let backups = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    for number in 0..101 {
        put(&cluster, 0, &format!("/many/{number}"), "v").await.unwrap();
    }
    put(&cluster, 0, "/limits/a", "1000").await.unwrap();
    let enforce = |cluster: &Cluster, name: &str, words: &[&str]| {
        assert_eq!(load_script(cluster, 0, recipe(name), words).json()["warnings"], json!([]), "{name}");
        ask(&cluster.members[0], &["activate", name]).json();
    };
    ["keep-week", "backup-first", "protect"].iter().for_each(|name| enforce(&cluster, name, &[]));
    enforce(&cluster, "tenants", &["--kv-read=/limits/"]);
    put(&cluster, 0, "/tenants/a/1", vec![0; 900]).await.unwrap();
    assert_eq!(put(&cluster, 0, "/tenants/a/2", vec![0; 900]).await.unwrap_err().code(), Code::ResourceExhausted);
    let delete = async |cluster: &Cluster, key: &'static str, end: &'static str| {
        let request = pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
        cluster.client(0).kv.delete_range(request).await.err().map(|refusal| refusal.code())
    };
    assert_eq!(delete(&cluster, "/pr", "/ps").await, Some(Code::PermissionDenied));
    assert_eq!(delete(&cluster, "/many/", "/many0").await, Some(Code::FailedPrecondition));

    cluster.members[0].flags.push(format!("--backup-dir={}", backups.path().display()));
    cluster.members[0].restart().await;
    backup(&["now", "--endpoints", &cluster.members[0].endpoint(), "--output=json"]).json();
    eventually!(delete(&cluster, "/many/", "/many0").await.is_none(), "the guard sees no backup");
    assert_eq!(cluster.client(0).kv.range(kv::range("/many/", "/many0")).await.unwrap().into_inner().count, 0);
}
