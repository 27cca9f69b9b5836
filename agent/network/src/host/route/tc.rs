//! Attaches BPF programs to interfaces with tc.
//!
//! `rtnetlink` has no request builders for the `clsact` qdisc or the `bpf` classifier, so these
//! requests are assembled from its message types.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST};
use rtnetlink::packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};

use super::connection::Route;
use crate::host::netlink::ignore_exists;

/// The handle and priority of our filter. They are fixed, so that a new filter replaces the old one.
const FILTER_HANDLE: u32 = 1;
const FILTER_PRIORITY: u32 = 1;

impl Route {
    /// Attaches a tc BPF filter to an interface's ingress hook, or to its egress hook if `ingress`
    /// is false. Atomically replaces the filter that we attached earlier.
    pub fn filter(&self, index: u32, ingress: bool, program: BorrowedFd<'_>) -> io::Result<()> {
        ignore_exists(self.request(|handle| handle.qdisc().add(clsact(index)).execute()))?;
        let filter = bpf_filter(index, ingress, program);
        let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.request(|handle| {
            handle
                .traffic_filter()
                .add(filter)
                .set_flags(flags)
                .execute()
        })
    }
}

/// Returns the qdisc that provides an interface's ingress and egress hooks.
fn clsact(index: u32) -> TcMessage {
    let mut qdisc = TcMessage::with_index(index as i32);
    qdisc.header.parent = TcHandle::CLSACT;
    qdisc.header.handle = TcHandle::new(TcHandle::CLSACT.major, 0);
    qdisc.attributes.push(TcAttribute::Kind("clsact".into()));
    qdisc
}

fn bpf_filter(index: u32, ingress: bool, program: BorrowedFd<'_>) -> TcMessage {
    let all_protocols = u32::from((libc::ETH_P_ALL as u16).to_be());
    let mut filter = TcMessage::with_index(index as i32);
    filter.header.handle = FILTER_HANDLE.into();
    filter.header.info = FILTER_PRIORITY << 16 | all_protocols;
    let hook = if ingress {
        TcHandle::MIN_INGRESS
    } else {
        TcHandle::MIN_EGRESS
    };
    filter.header.parent = TcHandle::new(TcHandle::CLSACT.major, hook);
    filter.attributes = vec![
        TcAttribute::Kind(TcFilterBpf::KIND.into()),
        TcAttribute::Options(vec![
            TcOption::Bpf(TcFilterBpfOption::ProgFd(program.as_raw_fd() as u32)),
            // Direct action: the program's return value is the verdict.
            TcOption::Bpf(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction)),
        ]),
    ];
    filter
}
