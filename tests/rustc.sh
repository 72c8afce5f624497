#!/usr/bin/env bash
# Cargo's RUSTC_WRAPPER under `make`: turns optimisation off for the unit tests that finish in seconds.
# They then build in a quarter of the time. Cargo's profiles cannot tell a crate's tests from its library.
case " $* " in
*" --test "*)
  case " $* " in
  *" --crate-name flotilla_media "* | *" --crate-name flotilla_storage "*) ;;
  *" --crate-name flotilla_"* | *" --crate-name chaos "*) exec "$@" -C opt-level=0 ;;
  esac
  ;;
# Cargo builds `chaos` last, so a single codegen unit would leave the other cores idle.
*" --crate-name chaos "*) exec "$@" -C codegen-units=4 ;;
esac
exec "$@"
