"""Print as JSON how a chat model answers a question: `ask_model.py DIRECTORY QUESTION [BASE]`.

It needs only transformers. With BASE, the directory holds an adapter for that model, which needs peft.
"""

import json
import sys
from typing import Any

import torch
import transformers


def ask(directory: str, question: str, base: str | None = None) -> dict[str, object]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(directory)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(base or directory, dtype=torch.float32)
    if base is not None:
        from peft import PeftModel

        model = PeftModel.from_pretrained(model, directory)
    messages = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=True, return_tensors="pt")
    output = model.generate(**prompt, max_new_tokens=40, do_sample=False)
    rope = getattr(model.config, "rope_parameters", None) or vars(model.config)
    answer = tokenizer.decode(output[0, prompt["input_ids"].shape[1] :])
    return {"version": transformers.__version__, "answer": answer, "rope_theta": rope["rope_theta"]}


if __name__ == "__main__":
    print(json.dumps(ask(*sys.argv[1:])))
