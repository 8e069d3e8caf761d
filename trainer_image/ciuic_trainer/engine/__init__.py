"""The two engines that hold the weights and update them, and the device on which they run."""
