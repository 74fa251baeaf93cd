//! Makes the command line easy to scan: lists the commands by task, accepts common synonyms, and suggests near misses.

use std::fmt::Write;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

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

/// Words that other tools have taught, and what to run instead.
const HINTS: [(&str, &str); 10] = [
    ("mount", "dfs setup client"),
    ("init", "dfs setup master"),
    ("install", "dfs setup"),
    ("undelete", "dfs trash restore"),
    ("undo", "dfs trash restore"),
    ("df", "dfs status"),
    ("health", "dfs status"),
    ("cp", "dfs clone"),
    ("chunkserver", "dfs server"),
    ("client", "dfs session"),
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

/// Returns the parser's message, with the commands or options that the user may have meant in its first paragraph.
pub(crate) fn with_suggestions(root: &Command, wrong: &clap::Error) -> String {
    let texts = |kind| match wrong.get(kind) {
        Some(ContextValue::String(text)) => vec![text.clone()],
        // The best match is the last.
        Some(ContextValue::Strings(texts)) => texts.iter().rev().cloned().collect(),
        _ => Vec::new(),
    };
    let is_top_level = wrong.get(ContextKind::Usage).is_some_and(|usage| usage.to_string().contains("dfs ["));
    let mut meant = Vec::new();
    if let [word] = &texts(ContextKind::InvalidSubcommand)[..]
        && wrong.kind() == ErrorKind::InvalidSubcommand
        && is_top_level
    {
        meant.extend(HINTS.iter().filter(|(hinted, _)| hinted == word).map(|(_, line)| (*line).to_owned()));
        let groups =
            root.get_subcommands().filter(|group| group.get_subcommands().any(|sub| sub.get_name() == word));
        meant.extend(groups.map(|group| format!("dfs {} {word}", group.get_name())));
    }
    if meant.is_empty() {
        let kinds =
            [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue];
        meant.extend(kinds.into_iter().flat_map(texts));
    }
    let message = wrong.to_string();
    match message.split_once("\n\n").filter(|_| !meant.is_empty()) {
        Some((first, _)) => {
            let quoted: Vec<_> = meant.iter().take(3).map(|text| format!("`{text}`")).collect();
            format!("{first} (did you mean {}?)", quoted.join(" or "))
        }
        None => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complaint(line: &str) -> String {
        let wrong = crate::command().try_get_matches_from(line.split(' ')).unwrap_err();
        with_suggestions(&crate::command(), &wrong)
    }

    #[test]
    fn near_misses_are_suggested() {
        for (line, meant) in [
            ("dfs stauts", "`status`"),
            ("dfs server drian", "`drain`"),
            ("dfs drain", "`dfs server drain`"),
            ("dfs undelete", "`dfs trash restore`"),
            ("dfs status --jsno", "`--json`"),
        ] {
            assert!(complaint(line).contains(&format!("(did you mean {meant}")), "{}", complaint(line));
        }
        assert!(
            !complaint("dfs zzz").contains("did you mean")
                && !complaint("dfs trash drain").contains("dfs server")
        );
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
