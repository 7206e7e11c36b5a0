<system version="1">
  <!-- NCCL would look for the GPUs in /sys. Here all of them share a PCI switch. -->
  <cpu numaid="0" arch="x86_64" vendor="GenuineIntel" familyid="6" modelid="143">
    <pci busid="0000:90:00.0" class="0x060400" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16">
      <pci busid="0000:a0:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a1:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a2:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a3:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a4:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a5:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a6:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a7:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a8:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:a9:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:aa:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:ab:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:ac:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:ad:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:ae:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
      <pci busid="0000:af:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x0" link_speed="16.0 GT/s PCIe" link_width="16"/>
    </pci>
  </cpu>
</system>
