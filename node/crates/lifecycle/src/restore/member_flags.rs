//! Words the advice of a failed restore for a member. It is written for `kuorum snapshot restore`, whose flags differ.

use kuorum_config::RestoreMoment;

/// The flags of the command, each with what a member takes in its place.
const COUNTERPARTS: [(&str, &str); 5] = [
    ("--revision", "--restore-revision"),
    ("--time", "--restore-time"),
    ("--cluster", "--restore-cluster"),
    ("--identity", "--restore-identity"),
    ("--skip-hash-check", "`kuorum snapshot restore --skip-hash-check`"),
];

/// `moment` is the one that the member's flags ask for. Commands in backticks stay as they are, and so does advice that
/// names both flags.
pub(super) fn translate(advice: &str, moment: RestoreMoment) -> String {
    let of_member = |word: &str| {
        let flag = word.trim_end_matches([',', ';', '.', ':', ')']);
        let counterpart =
            COUNTERPARTS.iter().find(|(of_command, of_member)| *of_command == flag && !advice.contains(of_member));
        counterpart.map_or_else(|| word.to_owned(), |(_, of_member)| word.replacen(flag, of_member, 1))
    };
    let parts = advice.split('`').enumerate().map(|(number, part)| match number % 2 {
        0 => Vec::from_iter(part.split(' ').map(of_member)).join(" "),
        _ => part.to_owned(),
    });
    let translated = Vec::from_iter(parts).join("`");
    match moment {
        RestoreMoment::Time(_) if advice.contains("add --revision") => translated + ", and leave out --restore-time",
        RestoreMoment::Time(_) | RestoreMoment::Revision(_) | RestoreMoment::Newest => translated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::tests::config;

    #[test]
    fn the_server_takes_the_flags_that_the_advice_names() {
        for advice in ["--revision 3 --cluster 1f", "--time 2026-12-19T18:20:00Z --identity key.txt"] {
            let translated = translate(advice, RestoreMoment::Newest);
            config(&Vec::from_iter(translated.split(' ').chain(["--restore-from=backups"])));
        }
    }

    #[test]
    fn commands_and_other_words_stay() {
        let advice = "/a--time: by --cluster, or `kuorum keys get --revision 2`; add --revision 3";
        assert_eq!(
            translate(advice, RestoreMoment::Time(1)),
            "/a--time: by --restore-cluster, or `kuorum keys get --revision 2`; add --restore-revision 3, and leave \
             out --restore-time"
        );
    }
}
