"""Extensions of the DeepSpeed engine."""
