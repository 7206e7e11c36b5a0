"""What all features use to hook Megatron, and to read and edit its flags.

`hooks` installs a `Feature`, which declares Megatron's names in the notation of `names`. `library`
hides whether the loop is Megatron-LM's or Megatron Bridge's.
"""
