//! A simulated master's service of its log to the mirrors.

use dfs_master::core::ConnId;
use dfs_master::log_transfer::LogView;
use dfs_proto::control::ReadLog;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::NodeId;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_sim_disk::SimDisk;

use super::{Running, TIMER_TRANSFER};
use crate::sim::fabric::{ConnRef, Fabric};

/// A request that has its view of the log, and has yet to read the files.
#[derive(Debug)]
pub(super) struct Transfer {
    conn: ConnRef,
    frame: Frame,
    view: LogView,
}

impl Running {
    pub(super) fn start_transfer(
        &mut self,
        fabric: &mut Fabric,
        (id, disk): (NodeId, &SimDisk),
        conn: ConnRef,
        frame: Frame,
    ) {
        let refusal = match self.core.admit_driver_request(ConnId(conn.0)) {
            Err((status, _)) => Some(status),
            Ok(()) if !self.core.may_read_log(ConnId(conn.0)) => Some(Status::Access),
            // The real driver limits the concurrency and the rate of transfers.
            Ok(()) => fabric.one_in(50).then_some(Status::Overloaded),
        };
        if let Some(status) = refusal {
            return fabric.reply(
                self.node,
                conn,
                frame.header.call,
                Outgoing::error(&frame.header, status, ""),
            );
        }
        let transfer = Transfer { conn, frame, view: LogView::new(self.core.copyable(), &self.log) };
        if fabric.one_in(8) {
            // The real driver reads on another thread, while the log grows and is pruned.
            self.transfers.push_back(transfer);
            let delay = fabric.between(100, 200_000);
            fabric.timer(self.node, delay, TIMER_TRANSFER);
        } else {
            self.finish_transfer(fabric, (id, disk), transfer);
        }
    }

    pub(super) fn resume_transfer(&mut self, fabric: &mut Fabric, master: (NodeId, &SimDisk)) {
        if let Some(transfer) = self.transfers.pop_front() {
            self.finish_transfer(fabric, master, transfer);
        }
    }

    fn finish_transfer(&self, fabric: &mut Fabric, (id, disk): (NodeId, &SimDisk), transfer: Transfer) {
        let Transfer { conn, frame, view } = transfer;
        let out = if frame.header.op == Op::ListLog {
            view.list(disk, &self.identity, &frame.header)
        } else {
            let read: ReadLog = frame.decode().expect("a mirror's message decodes");
            let out = view.read(disk, &frame.header, &read);
            if let [bytes] = out.payload.parts()
                && !bytes.is_empty()
                && let Err(why) = fabric.mirrors.serve(id, disk, &read, bytes)
            {
                fabric.broken = Some(("mirror", why.to_string()));
            }
            out
        };
        fabric.reply(self.node, conn, frame.header.call, out);
    }
}
