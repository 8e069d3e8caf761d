"""Saves two networks rarely, and sample images often."""

import glob
import os
import pickle

from workload import train_step

os.makedirs("out/samples", exist_ok=True)
generator, discriminator, first = 0, 0, 0
if saved := sorted(glob.glob("out/netG_*.pth")):
    generator, first = pickle.load(open(saved[-1], "rb"))
    discriminator = pickle.load(open(saved[-1].replace("netG", "netD"), "rb"))
for step in range(first + 1, 37):
    train_step(step)
    generator, discriminator = generator + discriminator % 7 + 1, discriminator + step
    if step % 2 == 0:
        with open(f"out/samples/fake_{step:06d}.png", "wb") as file:
            file.write(b"\x89PNG%d" % generator)
    if step % 10 == 0:
        with open(f"out/netG_{step:06d}.pth", "wb") as file:
            pickle.dump((generator, step), file)
        with open(f"out/netD_{step:06d}.pth", "wb") as file:
            pickle.dump(discriminator, file)
