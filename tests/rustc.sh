#!/usr/bin/env bash
# Cargo's RUSTC_WRAPPER in `make test`: builds unit tests that run for seconds without optimisation.
# That takes a quarter of the time. Cargo's profiles cannot tell a crate's tests from its library.
case " $* " in
*" --test "*)
  case " $* " in
  *" --crate-name flotilla_media "* | *" --crate-name flotilla_storage "*) ;;
  *" --crate-name flotilla_"* | *" --crate-name chaos "*) exec "$@" -C opt-level=0 ;;
  esac
  ;;
esac
exec "$@"
