"""The extension's enumerations. Transformer Engine's Python looks their members up on import."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import torch


def _enum(name: str, prefix: str, members: str) -> Any:
    return IntEnum(name, [prefix + each for each in members.split()], start=0, module=__name__)


DType = _enum(
    "DType",
    "k",
    "Byte Int32 Float32 Float16 BFloat16 Float8E4M3 Float8E5M2 Float8E8M0 Float4E2M1 Float8UE5M3",
)
FP8FwdTensors = _enum(
    "FP8FwdTensors",
    "GEMM",
    "1_INPUT 1_WEIGHT 1_OUTPUT 2_INPUT 2_WEIGHT 2_OUTPUT 3_INPUT 3_WEIGHT 3_OUTPUT",
)
FP8BwdTensors = _enum("FP8BwdTensors", "GRAD_", "OUTPUT1 INPUT1 OUTPUT2 INPUT2 OUTPUT3 INPUT3")
CommOverlapType = _enum("CommOverlapType", "", "RS AG")
NVTEScalingMode = _enum("NVTEScalingMode", "NVTE_", "DELAYED_TENSOR_SCALING MXFP8_1D_SCALING")
NVTERoutingMapFormat = _enum("NVTERoutingMapFormat", "", "BYTEMAP BITMAP_U8")
NVTEQBHistogramMode = _enum("NVTEQBHistogramMode", "", "TWO_KERNEL FUSED_ATOMIC")
NVTE_Bias_Type = _enum("NVTE_Bias_Type", "NVTE_", "NO_BIAS PRE_SCALE_BIAS POST_SCALE_BIAS ALIBI")
NVTE_Softmax_Type = _enum(
    "NVTE_Softmax_Type", "NVTE_", "VANILLA_SOFTMAX OFF_BY_ONE_SOFTMAX LEARNABLE_SOFTMAX"
)
NVTE_Mask_Type = _enum(
    "NVTE_Mask_Type",
    "NVTE_",
    """NO_MASK PADDING_MASK CAUSAL_MASK PADDING_CAUSAL_MASK
    CAUSAL_BOTTOM_RIGHT_MASK PADDING_CAUSAL_BOTTOM_RIGHT_MASK""",
)
NVTE_QKV_Format = _enum(
    "NVTE_QKV_Format",
    "NVTE_",
    "SBHD BSHD THD BHSD BSHD_2SBHD SBHD_2BSHD THD_2BSHD THD_2SBHD QKV_Format_NOT_SET",
)
NVTE_QKV_Layout = _enum(
    "NVTE_QKV_Layout",
    "NVTE_",
    """SB3HD SBH3D SBHD_SB2HD SBHD_SBH2D SBHD_SBHD_SBHD
    BS3HD BSH3D BSHD_BS2HD BSHD_BSH2D BSHD_BSHD_BSHD
    T3HD TH3D THD_T2HD THD_TH2D THD_THD_THD
    SBHD_BSHD_BSHD BSHD_SBHD_SBHD THD_BSHD_BSHD THD_SBHD_SBHD BHSD_BHSD_BHSD
    Paged_KV_BSHD_BSHD_BSHD Paged_KV_BSHD_SBHD_SBHD Paged_KV_SBHD_BSHD_BSHD
    Paged_KV_SBHD_SBHD_SBHD Paged_KV_THD_BSHD_BSHD Paged_KV_THD_SBHD_SBHD QKV_Layout_NOT_SET""",
)


class NVTE_Fused_Attn_Backend(IntEnum):  # noqa: N801
    NVTE_No_Backend = -1
    NVTE_F16_arbitrary_seqlen = 1
    NVTE_FP8 = 2


def torch_dtype(dtype: int) -> torch.dtype:
    return {
        DType.kFloat32: torch.float32,
        DType.kFloat16: torch.float16,
        DType.kBFloat16: torch.bfloat16,
        DType.kFloat8E4M3: torch.float8_e4m3fn,
        DType.kFloat8E5M2: torch.float8_e5m2,
    }[int(dtype)]
