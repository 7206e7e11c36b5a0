"""Launch lines are read as the shell scripts of Megatron-LM's functional suite would pass them."""

from pathlib import Path

from benchmarks.megatron_suite.cases import line_cases, suite_cases

RECIPE = """
spec: {model: gpt, nodes: 2, gpus: 4, script: 'run "TRAINING_SCRIPT_PATH=./pretrain_mine.py"'}
products: [{test_case: [small]}]
"""
CASE = """
ENV_VARS: {CUDA_DEVICE_MAX_CONNECTIONS: 1}
MODEL_ARGS:
  --bf16: true
  --recompute-modules: "[mlp, moe]"
  --moe-layer-freq: ([0]+[1]*3)
  --data-path: ${DATA_PATH}/text
  --save: ${CHECKPOINT_SAVE_PATH}
"""


def write(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def test_a_training_case_has_its_recipes_script_and_ranks_and_mock_data(tmp_path):
    cases = tmp_path / "tests/functional_tests/test_cases/gpt"
    write(tmp_path / "tests/test_utils/recipes/h100/gpt.yaml", RECIPE)
    write(cases / "small/model_config.yaml", CASE)
    write(cases / "serving/model_config.yaml", f"MODE: inference{CASE}")
    (case,) = suite_cases(tmp_path)
    assert (case.name, case.script, case.ranks) == ("gpt/small", "pretrain_mine.py", 8)
    assert case.environment == {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
    assert " ".join(case.with_mock_data(Path("/here")).arguments) == (
        "--vocab-size 50257 --bf16 --recompute-modules mlp moe --moe-layer-freq ([0]+[1]*3) "
        "--save /here/checkpoint_save_path --mock-data --tokenizer-type NullTokenizer"
    )


def test_a_file_of_flags_may_name_its_ranks(tmp_path):
    write(tmp_path / "big.args", "# workers: 64\n--split '9, 1'\n--bf16\n")
    (case,) = line_cases(tmp_path)
    assert (case.ranks, case.flags) == (64, {"--split": ["9, 1"], "--bf16": []})
