//! How long an agent waits, and what a longer and a shorter time would cost.
//!
//! What people can set has its default in `swarm_proto::defaults`.

use std::time::Duration;

use swarm_proto::defaults::SESSION_BACKOFF_MAX;

// Tasks.

/// Between a step that failed and its next attempt; doubles where it fails again. Shorter: a machine that is short of
/// something gets more of the same.
pub(crate) const RETRY: Duration = Duration::from_millis(500);
/// The longest wait between two attempts of a step that is never given up, such as removing a container.
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(30);
/// For one task to create its container while others with secrets, configs or a large environment wait. Longer: a mount
/// that hangs delays them. Shorter: on a slow node they all hold their data in memory at once.
pub(crate) const TURN_MAX: Duration = Duration::from_secs(60);
/// Beyond the grace period, for the kernel to end a killed process. One that waits for a dead disk takes longer.
pub(crate) const KILL_MAX: Duration = Duration::from_secs(30);
/// For the managers to say that nobody sends a task anything new any more. Longer than their leader waits for other
/// nodes, so that this ends a wait only when there is no leader.
pub(crate) const WITHDRAWAL_MAX: Duration = Duration::from_secs(3);
/// For this long a client may use an address that a name has given it: the answers' time to live, and some.
pub(crate) const NAME_REMEMBERED: Duration = Duration::from_millis(1200);
/// A container that waits longer for its callers to hang up says so.
pub(crate) const DRAIN_EXPLAINED: Duration = Duration::from_millis(500);
/// A connection on which nothing was said for so long, and no answer is awaited, does not hold up its container's end:
/// clients keep such ones for later. Longer: each update waits for them. Shorter: conversations with pauses are cut off.
pub(crate) const CALLER_IDLE: Duration = Duration::from_secs(5);
/// Between two looks at connections that are hardly used, at least.
pub(crate) const IDLE_LOOK: Duration = Duration::from_millis(100);
/// After the grace period, for every active client to have its response held. Longer: one slow request delays the held
/// responses of the other clients.
pub(crate) const QUIET_MAX: Duration = Duration::from_secs(1);
/// A client that has sent nothing for this long is not expected to send a request while its container stops. Longer: the
/// held responses of faster clients wait for it.
pub(crate) const CLIENT_PAUSE: Duration = Duration::from_millis(500);
/// For the application to get its stop signal and close the connections whose responses are held. Longer than
/// [`QUIET_MAX`]. TCP retries a held segment after 0.2, 0.6, 1.4 and 3 s, so a longer time doubles the delay where the
/// application keeps its connections open.
pub(crate) const RESPONSE_HOLD: Duration = Duration::from_millis(1200);
/// For clients to receive what an exited container has left in its sockets. Longer: a client that does not read delays
/// the replacement task.
pub(crate) const FLUSH_MAX: Duration = Duration::from_secs(5);
/// Between two listings of a sandbox's sockets during these waits.
pub(crate) const SOCKET_POLL: Duration = Duration::from_millis(10);
/// For steps that touch the kernel when the agent stops. The next start finishes what was cut off.
pub(crate) const FINISH_MAX: Duration = Duration::from_secs(5);
/// Between two checks of a container that has not been healthy yet, unless its interval is shorter: Docker's. Longer: so
/// much later it takes requests. Shorter: some programs do not start while they are asked how they are.
pub(crate) const HEALTH_START_INTERVAL: Duration = Duration::from_secs(5);

/// For a connection to this node's API that a manager has asked for. The manager waits no longer.
pub(crate) const RELAY_MAX: Duration = Duration::from_secs(5);
/// For the managers to give a person's own container its place on a network: as long as Docker waits for it.
pub(crate) const ATTACH_MAX: Duration = Duration::from_secs(20);

// Containers and images.

/// For an answer of a shim. It answers at once; one that does not is stopped or ill.
pub(crate) const SHIM_MAX: Duration = Duration::from_secs(30);
/// Between two looks at a process that does not listen to its stop signal yet; doubles...
pub(crate) const LISTENS_RETRY: Duration = Duration::from_millis(5);
/// ...up to this. Longer: a container that is stopped while it starts ends so much later.
pub(crate) const LISTENS_RETRY_MAX: Duration = Duration::from_millis(100);
/// A program that has used the processor for so long has started: whether it listens to a signal is its own choice.
pub(crate) const STARTED_AFTER: Duration = Duration::from_secs(1);
/// For a container to be made: what it needs of a loaded machine, several times over.
pub(crate) const MAKE_MAX: Duration = Duration::from_secs(120);
/// For a connection to a registry.
pub(crate) const REGISTRY_CONNECT_MAX: Duration = Duration::from_secs(10);
/// Without a byte from a registry. Longer: a task waits for a transfer that is dead.
pub(crate) const REGISTRY_SILENCE_MAX: Duration = Duration::from_secs(60);
/// An image that no container has used for so long is removed. Longer: a disk fills. Shorter: a task that comes back
/// has its image pulled again.
pub(crate) const IMAGE_UNUSED: Duration = Duration::from_secs(3600);
/// Until unused images are looked for the first time, and after a failure.
pub(crate) const GARBAGE_RETRY: Duration = Duration::from_secs(600);

// The session with a manager.

/// Between two rounds over all managers; doubles...
pub(crate) const SESSION_RETRY: Duration = Duration::from_millis(100);
/// ...up to this. A leader that comes after a time without one waits for it, before it takes silence for death.
pub(crate) const SESSION_RETRY_MAX: Duration = SESSION_BACKOFF_MAX;
/// For a manager to register the node in the first round: another one may be faster.
pub(crate) const REGISTER_MAX: Duration = Duration::from_secs(5);
/// Each round gives them twice as long, up to this: busy managers would only spend their time on nodes that give up and
/// come again.
pub(crate) const REGISTER_MAX_GROWN: Duration = Duration::from_secs(40);
/// The longest wait between two rounds of asking managers, to which connections are open, whether they are heard...
pub(crate) const HEARD_RETRY_MAX: Duration = Duration::from_secs(1);
/// ...and for one answer.
pub(crate) const HEARD_MAX: Duration = Duration::from_secs(1);
/// For the last messages of a node that leaves.
pub(crate) const GOODBYE_MAX: Duration = Duration::from_secs(2);

// The host's network.

/// Changes of the host's links, addresses and rules come in bursts: one look for all that come within this time. Longer:
/// what a firewall reload has cut off stays so for longer.
pub(crate) const CHANGES_SETTLE: Duration = Duration::from_millis(100);
/// The longest pause after a look that took long, of which each is followed by four times its own length.
pub(crate) const CHANGES_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The longest pause after looks that could not mend what they found.
pub(crate) const MEND_RETRY_MAX: Duration = Duration::from_secs(5);
/// The kernel does not tell when a program takes a port of the host: a look so often. Longer: people publish a port that
/// is taken, and are told only afterwards.
pub(crate) const PORTS_INTERVAL: Duration = Duration::from_secs(5);
/// Some settings change without a word from the kernel: a look so often.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_secs(60);

// Between nodes.

/// Between two rounds of probes. `network/mesh/path.rs` says after how many of them a path counts as broken.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// For the answer to a probe: more than the way around the earth takes.
pub(crate) const PROBE_MAX: Duration = Duration::from_millis(800);
/// For a connection that a person has asked to try: a lost first packet is sent again after a second.
pub(crate) const TRIAL_MAX: Duration = Duration::from_millis(1500);
/// Between two comparisons of the kernel with the tables, at least. Longer: so much later a fault is told.
pub(crate) const AUDIT_INTERVAL: Duration = Duration::from_secs(3);
/// What the node has mended is told for so long: somebody may wonder what that was.
pub(crate) const MENDED_TOLD: Duration = Duration::from_secs(600);
/// Without a handshake for so long, and up to half as much more by chance, a tunnel tries its peer's next address.
pub(crate) const HANDSHAKE_RETRY: Duration = Duration::from_secs(1);
/// The same for a tunnel that had its handshake and carries no probes.
pub(crate) const SILENT_TUNNEL_RETRY: Duration = Duration::from_secs(5);
/// A new container waits so long for the first handshakes. Longer: a node that is cut off holds up the others' starts.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(4);
/// Between two looks meanwhile: WireGuard tells nobody of a handshake.
pub(crate) const HANDSHAKE_LOOK: Duration = Duration::from_millis(10);
/// A tunnel says something so often, or a NAT on its way forgets it. WireGuard's authors advise this.
pub(crate) const TUNNEL_KEEPALIVE: Duration = Duration::from_secs(25);
/// Life of a node's WireGuard key, as of Docker's keys. Those of a session change every two minutes.
pub(crate) const TUNNEL_KEY_LIFE: Duration = Duration::from_secs(12 * 3600);
/// For an answer of the process that stands in for the kernel's WireGuard. Then another one takes its place.
pub(crate) const TUNNEL_MAX: Duration = Duration::from_secs(3);

// Names.

/// For an answer of the process that answers names.
pub(crate) const NAMES_MAX: Duration = Duration::from_secs(5);
/// From the start of swarmd until it must know which tasks the node has.
pub(crate) const NAMES_ADOPT_MAX: Duration = Duration::from_secs(10);
/// Before that process is started again after it has ended; doubles...
pub(crate) const NAMES_RETRY: Duration = Duration::from_millis(20);
/// ...up to this.
pub(crate) const NAMES_RETRY_MAX: Duration = Duration::from_secs(2);
/// A TCP connection without a question is closed.
pub(crate) const DNS_IDLE_MAX: Duration = Duration::from_secs(10);
/// When a server of the host has not answered, the next one is asked as well. Shorter: each question to a slow server
/// costs two.
pub(crate) const DNS_NEXT_SERVER: Duration = Duration::from_millis(800);
/// For one server's answer; the resolvers in containers wait as long.
pub(crate) const DNS_ANSWER_MAX: Duration = Duration::from_secs(5);
/// A packet may be lost: a question is sent again after this, and after twice this.
pub(crate) const DNS_RESEND: Duration = Duration::from_millis(1200);
/// A server that was silent is asked so often whether it is back.
pub(crate) const DNS_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Until a socket can be had again when other programs hold all descriptors.
pub(crate) const DNS_SOCKET_RETRY: Duration = Duration::from_millis(20);

// Logs.

/// Between two looks at a log where the system gives no watch. Longer: so much later somebody who follows it gets lines.
pub(crate) const LOG_LOOK: Duration = Duration::from_millis(500);
/// For a receiver of logs to take some lines. Longer: one that hangs is noticed late.
pub(crate) const RECEIVER_MAX: Duration = Duration::from_secs(15);
/// Lines of a container that was removed wait so long for a receiver that is away. Longer: so much longer they take room
/// that no listing shows.
pub(crate) const RECEIVER_AWAY_MAX: Duration = Duration::from_secs(60);

/// How long the removal of a volume or a container waits for its files to be deleted. The rest goes in the background.
pub(crate) const DELETION_WAIT: Duration = Duration::from_secs(1);
