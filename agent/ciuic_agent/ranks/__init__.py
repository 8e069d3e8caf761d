"""Starting, monitoring and stopping the rank processes of a pod."""
