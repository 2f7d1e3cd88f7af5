//! `plugin_failing`, which has an error as a label. The registry would keep a series for each text forever, so this is
//! rendered by itself.

use std::collections::BTreeSet;

const HEAD: &str = "# HELP plugin_failing 1 for each enforced plugin whose last call has failed, on any member. Absent \
    otherwise.\n\
    # TYPE plugin_failing gauge\n";

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct FailingPlugin {
    pub plugin: String,
    pub kind: String,
    pub error: String,
}

pub(super) fn append(text: &mut String, failing: &BTreeSet<FailingPlugin>) {
    text.extend((!failing.is_empty()).then_some(HEAD));
    for FailingPlugin { plugin, kind, error } in failing {
        let [plugin, kind, error] =
            [plugin, kind, error].map(|label| label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', " "));
        text.push_str(&format!("plugin_failing{{plugin=\"{plugin}\",kind=\"{kind}\",error=\"{error}\"}} 1\n"));
    }
}
