//! The init's flags and environment variables.

use crate::strings::Strings;

pub const USAGE: &str = "usage: docker-init [-g] [-s] [-v] [--] COMMAND [ARGUMENT...]";

pub struct Options {
    /// Whether signals go to the command's process group, instead of only the command.
    pub signal_group: bool,
    /// Whether to adopt orphans even if the init is not PID 1.
    pub subreaper: bool,
    /// Whether to report the start and the end of the command.
    pub verbose: bool,
}

impl Options {
    /// Reads the options, and leaves the command in `args`. Returns `None` if a flag is unknown or
    /// there is no command.
    pub fn parse(args: &mut Strings, env: &Strings) -> Option<Self> {
        let verbosity = env.variable("TINI_VERBOSITY");
        let verbosity = verbosity.and_then(|text| str::from_utf8(text).ok()?.parse::<u32>().ok());
        // As in tini, any value turns the first two on, even "0".
        let mut options = Self {
            signal_group: env.variable("TINI_KILL_PROCESS_GROUP").is_some(),
            subreaper: env.variable("TINI_SUBREAPER").is_some(),
            verbose: verbosity.is_some_and(|level| level > 1),
        };
        args.skip_first();
        while let Some(flags) = args.first()?.strip_prefix(b"-") {
            args.skip_first();
            if flags == b"-" {
                break;
            }
            for flag in flags {
                match flag {
                    b'g' => options.signal_group = true,
                    b's' => options.subreaper = true,
                    b'v' => options.verbose = true,
                    _ => return None,
                }
            }
        }
        args.first().map(|_| options)
    }
}
