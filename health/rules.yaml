# What everstep concludes from signs of hardware trouble. A file of the same form, named by
# health.policy in the configuration, replaces single rows of this one, as a whole; docs/hardware.md
# explains what follows from them.
#
# Fields of a row:
#   name       what it is, in words
#   severity   transient: counted only. degraded: the device's work goes to a spare one, if there is
#              one. fatal: the device is taken out at once.
#   scope      who is hurt: process, device, link (of a device), node, domain (all devices of the
#              node, as they share a switch), or workload (a program error; if many devices report it
#              at once, none is suspected)
#   kind       as in summary.json: xid, ecc, nvlink, thermal, nic_down, node_lost or host. Left out:
#              xid for XIDs and recovery actions, nvlink for SXids, host for the others
#   repeats    times within a day that a device has it until the severity of a transient or degraded
#              row rises to `repeated`; 0: never. Left out: 3. Within 5 s it counts once.
#   repeated   degraded, unless it says fatal
#   ends       what ends the trouble: quiet (the default: a degraded device is well after an hour
#              without another sign, one that failed may be checked after a minute), reset (of the
#              device) or reboot (of the node)
#   nvidia     what NVIDIA's documentation asks for; all other fields are everstep's decisions
# Of use for XIDs:
#   by_message   severity is fatal if the message says Fatal
#   follows      it is a consequence of another code for the device within 5 s, and only counts alone
#   settled_by   codes that may follow within 1 s and say how bad it is
# For readings only:
#   above, below   a value beyond this is wrong, if it lasts for `seconds` (default 0)
#   rises          a counter that rises by this much within `seconds` is wrong, `windows` times in a
#                  row (default 1)

# Sources: NVIDIA's catalog of XIDs for Ampere and newer (docs.nvidia.com/deploy/xid-errors), as gpud's
# copy of 2025-10-29 has it. Codes that are not here are degraded, and keep their text.
xid:
  8: {name: engine idle timeout, severity: transient, scope: workload, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  11: {name: bad push buffer, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  13: {name: "kernel fault: illegal instruction or address", severity: transient, scope: workload, repeats: 2, nvidia: "RESTART_APP, then WORKFLOW_XID_13"}
  25: {name: bad push buffer, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  31: {name: page fault in a kernel, severity: transient, scope: workload, repeats: 2, nvidia: "RESTART_APP, then WORKFLOW_XID_31"}
  32: {name: bad push buffer, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  37: {name: firmware method not known, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CHECK_APP/CUDA"}
  38: {name: firmware watchdog, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  39: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  40: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  41: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  43: {name: channel reset after an application fault, severity: transient, scope: workload, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  44: {name: fault in a context switch, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  45: {name: channels removed after another error, severity: transient, scope: device, follows: true, repeats: 0, nvidia: "WORKFLOW_XID_45: alone RESTART_FM, else IGNORE"}
  46: {name: GPU stopped processing, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  48: {name: double-bit ECC error, severity: fatal, scope: device, settled_by: [63, 64, 94, 95], ends: reset, nvidia: WORKFLOW_XID_48}
  54: {name: auxiliary power not connected, severity: fatal, scope: device, ends: reboot, nvidia: "CHECK_MECHANICALS, then CONTACT_SUPPORT"}
  60: {name: SEC2 engine exception, severity: transient, scope: workload, nvidia: "RESTART_APP, then INVESTIGATE_SW"}
  62: {name: internal microcontroller halted, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  63: {name: "row remapped or page retired, active after a reset", severity: degraded, scope: device, ends: reset, nvidia: IGNORE}
  64: {name: remapping failed, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  66: {name: illegal register access by driver, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then INVESTIGATE_SW"}
  67: {name: illegal access by driver, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  68: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  69: {name: class error in the graphics engine, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  70: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  71: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  72: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  74: {name: NVLink error, severity: degraded, scope: link, repeated: fatal, nvidia: "WORKFLOW_NVLINK_ERR, then CONTACT_SUPPORT"}
  75: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  76: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  77: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  78: {name: vGPU start, severity: degraded, scope: device, nvidia: UPDATE_SWFW}
  79: {name: GPU fell off the bus, severity: fatal, scope: device, ends: reboot, nvidia: "RESTART_BM, then CONTACT_SUPPORT"}
  80: {name: push buffer CRC mismatch, severity: transient, scope: workload, nvidia: "RESTART_APP, then CHECK_APP/CUDA"}
  82: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  83: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  84: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  85: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  86: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  88: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  89: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  92: {name: many single-bit ECC errors, severity: degraded, scope: device, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  93: {name: InfoROM wear limit, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  94: {name: "contained memory error, which hurts this program only", severity: transient, scope: workload, nvidia: "RESTART_APP, then IGNORE"}
  95: {name: "uncontained memory error, which hurts all programs on the device", severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then IGNORE"}
  96: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  97: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  98: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  99: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  100: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  101: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  102: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  103: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  104: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  105: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  106: {name: SMBPBI test message, severity: transient, scope: device, repeats: 0, nvidia: IGNORE}
  107: {name: SMBPBI test message, severity: transient, scope: device, repeats: 0, nvidia: IGNORE}
  109: {name: context switch timeout, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  110: {name: security fault, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW"}
  119: {name: GSP does not answer (RPC timeout), severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW"}
  120: {name: GSP error, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW"}
  121: {name: "chip-to-chip link error, corrected", severity: degraded, scope: link, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  126: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  127: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  128: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  129: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  130: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  131: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  132: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  133: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  134: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  135: {name: copy engine error, severity: transient, scope: workload, repeated: fatal, nvidia: "RESTART_APP, then CONTACT_SUPPORT"}
  136: {name: link training failed, severity: fatal, scope: link, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_LINK_SI"}
  137: {name: "NVLink privilege error, often a peer's fault", severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then XID_137_FLOW"}
  139: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  140: {name: uncorrected ECC error escaped, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  141: {name: CUDA fast path, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  142: {name: "video, JPEG or optical flow engine error", severity: transient, scope: workload, nvidia: "CONTACT_SUPPORT / RESTART_APP, then CONTACT_SUPPORT"}
  143: {name: GPU did not initialize, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  144: {name: "NVLink 5, unit SAW", severity: degraded, scope: link, by_message: true, nvidia: WORKFLOW_NVLINK5_ERR}
  145: {name: "NVLink 5, unit RLW", severity: degraded, scope: link, by_message: true, nvidia: WORKFLOW_NVLINK5_ERR}
  146: {name: "NVLink 5, unit TLW", severity: degraded, scope: link, by_message: true, nvidia: WORKFLOW_NVLINK5_ERR}
  147: {name: "NVLink 5, unit TREX", severity: degraded, scope: link, by_message: true, nvidia: WORKFLOW_NVLINK5_ERR}
  148: {name: "NVLink 5, unit NVLPW", severity: degraded, scope: link, by_message: true, nvidia: WORKFLOW_NVLINK5_ERR}
  149: {name: "NVLink 5, unit NETIR", severity: degraded, scope: link, by_message: true, nvidia: WORKFLOW_NVLINK5_ERR}
  150: {name: "NVLink 5, unit MSE", severity: degraded, scope: link, by_message: true, nvidia: WORKFLOW_NVLINK5_ERR}
  151: {name: key rotation, severity: degraded, scope: node, nvidia: "RESTART_VM, then CONTACT_SUPPORT"}
  152: {name: DLA SMMU, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  153: {name: DLA timeout, severity: transient, scope: device, repeats: 0, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  154: {name: recovery action changed; see recovery_action, severity: transient, scope: device, repeats: 0, nvidia: XID_154}
  155: {name: "NVLink: software defined", severity: fatal, scope: link, ends: reset, nvidia: "RESET_GPU, then INVESTIGATE_SW_USER"}
  156: {name: "resource retired, active after reset", severity: degraded, scope: device, ends: reset, nvidia: "RESET_GPU, then IGNORE"}
  157: {name: resource could not be retired, severity: fatal, scope: device, ends: reset, nvidia: "IGNORE, then CONTACT_SUPPORT"}
  158: {name: fatal timeout, severity: fatal, scope: device, ends: reset, nvidia: "RESET_GPU, then CONTACT_SUPPORT"}
  159: {name: CHI non-data error, severity: degraded, scope: device, nvidia: "CHECK_UVM, then SYMPATHETIC_REPORT_SOLO"}
  160: {name: channel retired, severity: degraded, scope: device, nvidia: "IGNORE, then INVESTIGATE_SW"}
  161: {name: channel could not be retired, severity: degraded, scope: device, nvidia: "IGNORE, then INVESTIGATE_SW"}
  162: {name: power smoothing on again, severity: transient, scope: device, repeats: 0, nvidia: no action documented}
  163: {name: power smoothing off, severity: degraded, scope: device, nvidia: no action documented}
  164: {name: "power smoothing: little life left", severity: transient, scope: device, repeats: 0, nvidia: no action documented}
  165: {name: "power smoothing: life exhausted", severity: degraded, scope: device, nvidia: no action documented}
  166: {name: unencrypted traffic before link set-up, severity: degraded, scope: link, nvidia: no action documented}
  167: {name: PCIe fatal timeout, severity: fatal, scope: device, ends: reset, nvidia: no action documented}
  168: {name: less device memory than before, severity: degraded, scope: device, nvidia: no action documented}
  169: {name: SEC2 microcontroller halted, severity: fatal, scope: device, ends: reset, nvidia: no action documented}
  170: {name: interrupt in confidential mode, severity: degraded, scope: link, nvidia: no action documented}
  171: {name: "double-bit ECC error, in DRAM", severity: fatal, scope: device, settled_by: [63, 64, 94, 95], ends: reset, nvidia: no action documented}
  172: {name: "double-bit ECC error, in SRAM", severity: fatal, scope: device, settled_by: [63, 64, 94, 95], ends: reset, nvidia: no action documented}

# What the driver itself asks for (field GPU recovery action of NVML, and XID 154). Sources: nvml.h of
# driver 570 for 0 to 4, nvidia-ml-py 13.615 for 5 to 7.
recovery_action:
  0: {name: no action is needed, severity: transient, scope: device, repeats: 0, nvidia: NONE}
  1: {name: the device needs a reset, severity: fatal, scope: device, ends: reset, nvidia: GPU_RESET}
  2: {name: the node needs a reboot, severity: fatal, scope: node, ends: reboot, nvidia: NODE_REBOOT}
  3: {name: peer traffic has to end, severity: degraded, scope: link, ends: reset, nvidia: DRAIN_P2P}
  4: {name: the device needs a reset soon, severity: degraded, scope: device, ends: reset, nvidia: DRAIN_AND_RESET}
  5: {name: the scale-up domain has to recover, severity: fatal, scope: domain, ends: reset, nvidia: RECOVER_IMEX_DOMAIN}
  6: {name: the device needs a bus reset, severity: fatal, scope: device, ends: reset, nvidia: BUS_RESET}
  7: {name: the system needs a reboot, severity: fatal, scope: node, ends: reboot, nvidia: SYSTEM_REBOOT}

# Messages of NVSwitches. Source: NVIDIA, "Fabric Manager User Guide", SXid errors.
sxid:
  fatal: {name: fatal error of an NVSwitch, severity: fatal, scope: domain, ends: reset, nvidia: restart of the fabric manager}
  nonfatal: {name: error of an NVSwitch, severity: transient, scope: domain, repeats: 0, nvidia: no action}

conditions:
  fell_off_bus: {name: GPU fell off the bus, severity: fatal, scope: device, kind: xid, ends: reboot}
  device_lost: {name: the driver lost the device, severity: fatal, scope: device, kind: xid, ends: reboot}
  device_missing: {name: the driver does not list the device any more, severity: fatal, scope: device, kind: xid, ends: reboot}
  driver_gone: {name: the driver is not there any more, severity: fatal, scope: node, kind: node_lost, ends: reboot}
  nvml_silent: {name: NVML does not answer, severity: transient, scope: node, kind: host, repeats: 0}
  device_unreadable: {name: NVML cannot read the device, severity: degraded, scope: device, kind: xid}
  too_few_devices: {name: fewer devices than the configuration expects, severity: transient, scope: node, kind: host, repeats: 0}
  nic_missing: {name: a network card is not there any more, severity: fatal, scope: device, kind: nic_down, ends: reboot}
  io_error: {name: input or output error of a disk, severity: transient, scope: node, kind: host, repeats: 0}
  read_only: {name: a disk became read-only, severity: degraded, scope: node, kind: host}
  check_failed: {name: a check of the user failed, severity: degraded, scope: node, kind: host}

readings:
  uncorrectable_ecc: {name: uncorrectable ECC errors, severity: degraded, scope: device, kind: ecc, rises: 1, seconds: 60, ends: reset}
  sram_threshold: {name: more SRAM errors than NVIDIA's threshold, severity: degraded, scope: device, kind: ecc, above: 0, ends: reset, nvidia: replace the device}
  remap_pending: {name: a row is to be remapped by a reset, severity: degraded, scope: device, kind: ecc, above: 0, ends: reset, nvidia: reset when convenient}
  remap_failure: {name: a row could not be remapped, severity: fatal, scope: device, kind: ecc, above: 0, ends: reset, nvidia: replace the device}
  retired_pending: {name: pages are to be retired by a reset, severity: degraded, scope: device, kind: ecc, above: 0, ends: reset, nvidia: reset when convenient}
  unrepairable_memory: {name: memory that cannot be repaired, severity: fatal, scope: device, kind: ecc, above: 0, ends: reset, nvidia: replace the device}
  nvlink_down: {name: an NVLink is down, severity: degraded, scope: link, kind: nvlink, above: 0, seconds: 2}
  nvlink_errors: {name: errors of an NVLink, severity: degraded, scope: link, kind: nvlink, rises: 100, seconds: 60, windows: 3}
  fabric_unhealthy: {name: the NVLink fabric is not healthy, severity: degraded, scope: link, kind: nvlink, above: 0, seconds: 10}
  thermal_slowdown: {name: seconds slowed down by heat, severity: degraded, scope: device, kind: thermal, rises: 20, seconds: 60, windows: 3}
  power_brake: {name: seconds slowed down by the power supply, severity: degraded, scope: device, kind: thermal, rises: 20, seconds: 60, windows: 3}
  temperature_margin: {name: degrees left below the limit, severity: degraded, scope: device, kind: thermal, below: 1, seconds: 15}
  pcie_replays: {name: repeated transfers on the PCIe bus, severity: degraded, scope: device, kind: xid, rises: 1000, seconds: 60, windows: 3}
  pcie_lanes_lost: {name: PCIe lanes fewer than the device has, severity: degraded, scope: device, kind: xid, above: 0, seconds: 60}
  nic_down: {name: a network port is down, severity: fatal, scope: device, kind: nic_down, above: 0, seconds: 3}
  nic_partly_down: {name: one of several network ports is down, severity: degraded, scope: device, kind: nic_down, above: 0, seconds: 3}
  nic_flaps: {name: a network port was down for a moment, severity: transient, scope: device, kind: nic_down, rises: 1, seconds: 1}
  nic_errors: {name: errors of a network port, severity: degraded, scope: device, kind: nic_down, rises: 1000, seconds: 60, windows: 3}
  memory_pressure: {name: "% of the time that processes wait for memory", severity: degraded, scope: node, kind: host, above: 20, seconds: 60}
  oom_kills: {name: processes that the system killed for memory, severity: transient, scope: node, kind: host, rises: 1, seconds: 1, repeats: 0}
  disk_full: {name: "% of a disk in use", severity: transient, scope: node, kind: host, above: 98, seconds: 60, repeats: 0}
  clock_offset: {name: seconds by which the wall clock was set since the start, severity: transient, scope: node, kind: host, above: 1, seconds: 60, repeats: 0}
