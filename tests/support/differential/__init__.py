"""The differential suite, which checks that no program ends worse under DeepSeekJob than in a plain Job."""
