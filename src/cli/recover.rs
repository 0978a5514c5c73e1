//! `lockring recover`

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::Args;

use super::exit::Exit;
use super::restore::{print_checkpoints, with_exit_code};
use super::{print, timestamp};
use crate::config::Member;
use crate::server::data::{self, Survivor};

/// Recover from a lost quorum by rebuilding the cluster from one node
///
/// A cluster that has lost its quorum grants no locks. If the lost nodes will not come back, this
/// command turns one surviving node into a new single-node cluster.
///
/// Run the command on the surviving node with the most recent data. Writes that only the lost nodes
/// had stored are lost.
///
/// This command also migrates a data directory that a node refuses because of its earlier format.
///
/// Fencing tokens continue far above all earlier tokens. No token is issued twice, provided that
/// this host's clock is correct.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring recover --data-dir /var/lib/lockring
  lockring recover --data-dir /var/lib/lockring --yes

Stop all nodes before you run this command. Afterward, start the recovered node and add new nodes
with `lockring cluster add`.

Erase the data directories of the lost nodes before you start those nodes again. Otherwise, if they
can reach each other but not the recovered node, they continue as the old cluster and grant the same
locks (split brain).

On Kubernetes, follow docs/operations/kubernetes.md in the repository instead.")]
pub(super) struct Recover {
    /// Data directory of the surviving node
    #[arg(long, value_name = "DIR", env = "LOCKRING_DATA_DIR")]
    data_dir: PathBuf,
    /// New API address, if the node has moved [default: unchanged]
    #[arg(long, value_name = "URL")]
    api: Option<String>,
    /// New peer address, if the node has moved [default: unchanged]
    #[arg(long, value_name = "HOST:PORT")]
    peer: Option<String>,
    /// Confirm that this host's clock is right, although the data is ahead of it
    ///
    /// The new fencing tokens then start far above those of the old cluster. Use this option only
    /// if an error asks for it, and from then on in every restore or recovery of that cluster.
    #[arg(long)]
    data_is_ahead: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Recover {
    pub(super) fn run(self) -> anyhow::Result<()> {
        data::make_new_files_private();
        let mut survivor = Survivor::open(&self.data_dir).map_err(with_exit_code)?;
        let member = &mut survivor.member;
        let api = self.api.as_ref().unwrap_or(&member.api);
        let peer = self.peer.as_ref().unwrap_or(&member.peer);
        let Member { api, peer, .. } =
            Member::parse(survivor.id, api, peer).map_err(Exit::usage)?;
        member.api = api;
        member.peer = peer;

        let cluster = survivor.cluster.clone();
        let id = survivor.id;
        let checkpoints = survivor.contents.checkpoints;
        print_summary(&survivor)?;
        if survivor.has_earlier_format {
            print::line("the data has an earlier format, and will be migrated")?;
        }
        if !survivor.others.is_empty() {
            print::line(
                "Recover only one node, the one with the highest term and, within that term, the \
                 highest revision. Erase the data of the other members.",
            )?;
        }
        if let Some(reason) = &survivor.lost_end {
            print::message(format_args!(
                "warning: {reason}. Acknowledged writes may be lost, including grants of locks \
                 that clients still hold. Use another node or a backup if it has a higher revision."
            ));
        }
        if !self.yes {
            confirm(&cluster)?;
        }

        let progress = print::progress("writing the new data");
        let recovered = survivor
            .recover(self.data_is_ahead)
            .map_err(with_exit_code)?;
        drop(progress);
        if let Some(lost) = recovered.lost_history {
            print::message(format_args!(
                "warning: the event history lacks the revisions {} to {}. It is damaged, or the \
                 node had not saved them. The locks and sessions are not affected.",
                lost.start(),
                lost.end()
            ));
        }
        print_checkpoints(checkpoints)?;
        print::line(format_args!(
            "node {id} is now the only member of cluster {cluster}; its old data is in {}",
            recovered.old_data_dir.display()
        ))
    }
}

fn print_summary(survivor: &Survivor) -> anyhow::Result<()> {
    let others: Vec<String> = survivor.others.iter().map(u64::to_string).collect();
    let contents = survivor.contents;
    let latest = survivor.latest_ms.map(timestamp::format);
    print::line(format_args!(
        "cluster {}, node {}; other members: {}\n\
         newest entry: {}, term {}, revision {}\n\
         {} locks, {} sessions, {} checkpoints",
        survivor.cluster,
        survivor.id,
        others.join(", "),
        latest.as_deref().unwrap_or("time unknown"),
        survivor.term,
        contents.revision,
        contents.locks,
        contents.sessions,
        contents.checkpoints,
    ))
}

/// Asks the user to type the name of the cluster. Fails if the input differs or is not a terminal.
fn confirm(cluster: &str) -> anyhow::Result<()> {
    if !io::stdin().is_terminal() {
        return Err(Exit::usage("nothing was changed; confirm with --yes").into());
    }
    print::message(format_args!(
        "The other members will be permanently removed from this cluster.\n\
         Type the name of the cluster to continue:"
    ));

    let mut input = String::new();
    io::stdin().read_line(&mut input)?;
    if input.trim() != cluster {
        return Err(Exit::usage("nothing was changed").into());
    }
    Ok(())
}
