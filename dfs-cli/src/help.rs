//! Makes the command line easy to scan: lists the commands by task, and passes on the parser's tips.

use std::fmt::Write;

use clap::Command;

/// The headings of the help, each with the first of its commands. The others follow in the order of their definition.
const TASKS: [(&str, &str); 7] = [
    ("Everyday", "status"),
    ("Set-up", "setup"),
    ("Machine", "server"),
    ("Replication", "goal"),
    ("Gateway", "user"),
    ("Diagnosis", "events"),
    ("Backup and repair", "mirror"),
];

/// Adds the help that lists the commands by task.
pub(crate) fn arrange(command: Command) -> Command {
    let styles = command.get_styles();
    let (heading, literal) = (*styles.get_header(), *styles.get_literal());
    let width = command.get_subcommands().map(|sub| sub.get_name().len()).max().unwrap_or(0);
    let mut listing = String::new();
    for sub in command.get_subcommands() {
        let name = sub.get_name();
        if let Some((task, _)) = TASKS.iter().find(|(_, first)| *first == name) {
            let _ = writeln!(listing, "\n{heading}{task} commands:{heading:#}");
        }
        let aliases: String = sub.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")).collect();
        let about = sub.get_about().map(ToString::to_string).unwrap_or_default();
        let _ = writeln!(listing, "  {literal}{name:width$}{literal:#}  {about}{aliases}");
    }
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{listing}\nRun `dfs help COMMAND` for details.\n\n\
         {heading}Options:{heading:#}\n{{options}}"
    );
    command.help_template(template)
}

/// Returns the parser's message with its tips in the first paragraph, which is all that is printed.
pub(crate) fn with_tips(wrong: &clap::Error) -> String {
    wrong.to_string().replace("\n\n  tip:", ";").replace("\n  tip:", ";")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_misses_are_suggested() {
        for (line, meant) in
            [("dfs stauts", "'status'"), ("dfs server drian", "'drain'"), ("dfs status --jsno", "'--json'")]
        {
            let message = with_tips(&crate::command().try_get_matches_from(line.split(' ')).unwrap_err());
            assert!(message.lines().next().unwrap().contains(meant), "{message}");
        }
    }

    #[test]
    fn every_command_is_listed_on_one_line_under_a_task() {
        let help = crate::command().render_help().to_string();
        let listing = help.split_once("\nEveryday commands:\n").unwrap().1.split_once("Options:").unwrap().0;
        assert!(listing.lines().all(|line| line.len() <= 100 && !line.starts_with("   ")), "{listing}");
        assert!(TASKS.iter().all(|(task, first)| help.contains(&format!("{task} commands:\n  {first} "))));
        assert!(
            crate::command().get_subcommands().all(|sub| help.contains(&format!("\n  {} ", sub.get_name())))
        );
    }

    #[test]
    fn documented_aliases_are_accepted() {
        crate::command().debug_assert();
        for (line, verb) in [
            ("dfs user add a --uid 1", "create"),
            ("dfs snapshot delete d n", "remove"),
            ("dfs file info f", "show"),
            ("dfs scrub status", "show"),
            ("dfs scrub now", "start"),
            ("dfs heat top", "list"),
            ("dfs heat file f", "show"),
        ] {
            let matches = crate::command().try_get_matches_from(line.split(' ')).unwrap();
            assert_eq!(matches.subcommand().unwrap().1.subcommand_name(), Some(verb), "{line}");
        }
    }
}
